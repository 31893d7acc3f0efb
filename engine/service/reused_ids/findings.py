"""A replica's record of reused ids. The leader finds them, and followers copy the leader's record."""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from engine.core.outcomes import took_effect
from engine.peer.v1.peer_service_pb2 import ComparedIds, ReadReusedIdsResponse
from postingengine.amounts import unsigned
from postingengine.v1.admin_service_pb2 import ReusedId
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer, TransferKind

LISTED_PAIRS_MAX: Final = 256
"""Maximum number of reused-id pairs that are listed. Further pairs are only counted."""

RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_RELEASED_OR_EXPIRED: Final = (ReservationState.RESERVATION_STATE_RELEASED, ReservationState.RESERVATION_STATE_EXPIRED)


class ComparisonCursor(NamedTuple):
    """How far a group's journal has been compared with another group.

    The cursor is valid on all of the group's replicas.
    """

    position: int = 0
    log_index: int = 0


class ReusedIdFindings:
    """The reused-id pairs found so far, and the progress of the comparison with each other group."""

    def __init__(self) -> None:
        self.report = ReadReusedIdsResponse()
        """The findings as the protobuf message that is sent to followers and saved in the data folder."""

    def get_cursor(self, other: int) -> ComparisonCursor:
        """Return how far the journal has been compared with the group `other`."""
        return next(
            (
                ComparisonCursor(progress.position, progress.log_index)
                for progress in self.report.compared
                if progress.group == other
            ),
            ComparisonCursor(),
        )

    def advance(self, other: int, cursor: ComparisonCursor) -> None:
        """Record how far the journal has been compared with the group `other`."""
        unchanged = [progress for progress in self.report.compared if progress.group != other]
        updated = ComparedIds(group=other, position=cursor.position, log_index=cursor.log_index)
        del self.report.compared[:]
        self.report.compared.extend(sorted((*unchanged, updated), key=lambda progress: progress.group))

    def add_pairs(self, pairs: Iterable[ReusedId]) -> list[ReusedId]:
        """Count the pairs that are new, and list as many as fit. Return the newly listed pairs."""
        known_keys = {_pair_key(pair) for pair in self.report.reused_ids}
        new_pairs = [pair for pair in pairs if _pair_key(pair) not in known_keys]
        listed = new_pairs[: max(0, LISTED_PAIRS_MAX - len(known_keys))]
        self.report.found += len(new_pairs)
        self.report.reused_ids.extend(listed)
        return listed

    def refresh_pairs(self, other: int, pairs: Collection[ReusedId]) -> None:
        """Refresh the listed pairs with the group `other` from `pairs`, and drop those that are no longer in it."""
        refreshed = {_pair_key(pair): pair for pair in pairs}
        remaining = [refreshed.get(_pair_key(pair), pair) for pair in self.report.reused_ids]
        remaining = [pair for pair in remaining if pair.other.group != other or _pair_key(pair) in refreshed]
        del self.report.reused_ids[:]
        self.report.reused_ids.extend(remaining)

    def lag(self, next_position: int, others: Collection[int]) -> int:
        """Return the largest number of journal positions not yet compared with any one of the groups in `others`."""
        return max((max(0, next_position - self.get_cursor(other).position) for other in others), default=0)


def is_in_effect(stored: StoredTransfer) -> bool:
    """Return whether a transfer took effect in its coordinator's record and has not been fully undone.

    A RELEASE never counts, because it moves no money.
    """
    if stored.group != stored.coordinator or not took_effect(stored.outcome) or stored.transfer.kind == RELEASE:
        return False
    return stored.reservation_state not in _RELEASED_OR_EXPIRED and unsigned(stored.reversed) < unsigned(stored.moved)


def _pair_key(pair: ReusedId) -> tuple[bytes, int]:
    return pair.own.transfer.id, pair.other.group
