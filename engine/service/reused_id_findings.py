"""A replica's list of ids under which two groups posted different transfers.

The leader finds these ids, and followers copy the leader's list.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from engine.core.outcomes import took_effect
from engine.peer.v1.peer_service_pb2 import ComparedIds, ReadReusedIdsResponse
from postingengine.common.amounts import unsigned
from postingengine.v1.admin_service_pb2 import ReusedId
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer, TransferKind

LISTED_PAIRS_MAX: Final = 256
"""Maximum number of listed pairs of transfers that share an id. Further pairs are only counted."""

RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_RELEASED_OR_EXPIRED: Final = (ReservationState.RESERVATION_STATE_RELEASED, ReservationState.RESERVATION_STATE_EXPIRED)


class ComparisonCursor(NamedTuple):
    """How far this group's journal has been searched for transfer ids that another group also used.

    The cursor is valid on all of the group's replicas.
    """

    position: int = 0
    log_index: int = 0


class ReusedIdFindings:
    """The pairs of different transfers that were found to share an id, and the progress of the search in each other
    group.
    """

    def __init__(self) -> None:
        self.report = ReadReusedIdsResponse()
        """The reused ids and the search progress, as the protobuf message that is sent to followers and saved in the
        data folder.
        """

    def get_cursor(self, other: int) -> ComparisonCursor:
        """Return how far this group's journal has been searched for ids that the group `other` also used."""
        for progress in self.report.compared:
            if progress.group == other:
                return ComparisonCursor(progress.position, progress.log_index)
        return ComparisonCursor()

    def advance(self, other: int, cursor: ComparisonCursor) -> None:
        """Record how far this group's journal has been searched for ids that the group `other` also used."""
        other_progress = [progress for progress in self.report.compared if progress.group != other]
        new_progress = ComparedIds(group=other, position=cursor.position, log_index=cursor.log_index)
        del self.report.compared[:]
        self.report.compared.extend(sorted((*other_progress, new_progress), key=lambda progress: progress.group))

    def add_pairs(self, pairs: Iterable[ReusedId]) -> list[ReusedId]:
        """Record pairs of transfers that share an id.

        Count the new pairs, list as many as fit, and return the newly listed ones.
        """
        known_keys = {_pair_key(pair) for pair in self.report.reused_ids}
        new_pairs = [pair for pair in pairs if _pair_key(pair) not in known_keys]
        listed_pairs = new_pairs[: max(0, LISTED_PAIRS_MAX - len(known_keys))]
        self.report.found += len(new_pairs)
        self.report.reused_ids.extend(listed_pairs)
        return listed_pairs

    def refresh_pairs(self, other: int, pairs: Collection[ReusedId]) -> None:
        """Update the listed pairs of transfers that share an id, after rechecking them against the group `other`.

        A listed pair that involves `other` is replaced with its entry in `pairs`, or dropped if it has none.
        """
        pairs_by_key = {_pair_key(pair): pair for pair in pairs}
        remaining_pairs = [pairs_by_key.get(_pair_key(pair), pair) for pair in self.report.reused_ids]
        remaining_pairs = [
            pair for pair in remaining_pairs if pair.other.group != other or _pair_key(pair) in pairs_by_key
        ]
        del self.report.reused_ids[:]
        self.report.reused_ids.extend(remaining_pairs)

    def lag(self, next_position: int, others: Collection[int]) -> int:
        """Return how many journal rows have yet to be checked for reused ids, for the group in `others` that is
        furthest behind.
        """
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
