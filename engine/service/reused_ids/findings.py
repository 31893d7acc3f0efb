"""What one replica knows of reused ids: found by itself while it leads, told by its leader while it follows."""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from engine.core.outcomes import took_effect
from engine.peer.v1.peer_service_pb2 import ComparedIds, ReadReusedIdsResponse
from postingengine.amounts import unsigned
from postingengine.v1.admin_service_pb2 import ReusedId
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer, TransferKind

KEPT_MAX: Final = 256
"""Pairs listed; the others are only counted."""

RELEASE: Final = TransferKind.TRANSFER_KIND_RELEASE
_GIVEN_BACK: Final = (ReservationState.RESERVATION_STATE_RELEASED, ReservationState.RESERVATION_STATE_EXPIRED)


class Reached(NamedTuple):
    """How far a journal is compared; the same on all replicas of a group."""

    position: int = 0
    log_index: int = 0


class Findings:
    """The pairs found, and how far the journal is compared with each other group."""

    def __init__(self) -> None:
        self.said = ReadReusedIdsResponse()
        """All of it, as followers are told and the data folder keeps it."""

    def reached(self, other: int) -> Reached:
        """Return how far the journal is compared with another group."""
        return next(
            (Reached(one.position, one.log_index) for one in self.said.compared if one.group == other), Reached()
        )

    def advance(self, other: int, reached: Reached) -> None:
        """Note how far it is now."""
        kept = [one for one in self.said.compared if one.group != other]
        now = ComparedIds(group=other, position=reached.position, log_index=reached.log_index)
        del self.said.compared[:]
        self.said.compared.extend(sorted((*kept, now), key=lambda one: one.group))

    def note(self, pairs: Iterable[ReusedId]) -> list[ReusedId]:
        """Count the pairs that were not known, and list as many as there is room for; return those."""
        known = {_key(one) for one in self.said.reused_ids}
        fresh = [one for one in pairs if _key(one) not in known]
        listed = fresh[: max(0, KEPT_MAX - len(known))]
        self.said.found += len(fresh)
        self.said.reused_ids.extend(listed)
        return listed

    def replace(self, other: int, pairs: Collection[ReusedId]) -> None:
        """Keep of the pairs with another group these, which were read again."""
        fresh = {_key(one): one for one in pairs}
        kept = [fresh.get(_key(one), one) for one in self.said.reused_ids]
        kept = [one for one in kept if one.other.group != other or _key(one) in fresh]
        del self.said.reused_ids[:]
        self.said.reused_ids.extend(kept)

    def lag(self, next_position: int, others: Collection[int]) -> int:
        """Return how many journal positions are not yet compared with the group of `others` that is furthest behind."""
        return max((max(0, next_position - self.reached(other).position) for other in others), default=0)


def stands(one: StoredTransfer) -> bool:
    """Whether a transfer took effect, as the group that decides it has it, and was not undone in whole. A RELEASE moves
    nothing."""
    if one.group != one.coordinator or not took_effect(one.outcome) or one.transfer.kind == RELEASE:
        return False
    return one.reservation_state not in _GIVEN_BACK and unsigned(one.reversed) < unsigned(one.moved)


def _key(pair: ReusedId) -> tuple[bytes, int]:
    return pair.own.transfer.id, pair.other.group
