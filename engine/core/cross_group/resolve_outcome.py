"""Determines a transfer's outcome from the records of several groups. All reads use this module for that purpose.

Only the coordinator knows whether an open transfer or reservation has ended. If a participant moved money or ended a
reservation, the coordinator has done so before. If it refused, the transfer will never take effect, but the coordinator
may record a different reason. A reservation has expired as soon as its coordinator says so, because the other group's
reads and payments wait for an overdue reservation.
"""

from collections.abc import Collection, Sequence
from enum import Enum
from typing import Final, NamedTuple

from engine.core.cross_group.states import State
from engine.core.outcomes import Outcome, is_conflict, took_effect

UNDECIDED_OUTCOMES: Final = frozenset({Outcome.UNSPECIFIED, Outcome.SECURED})
_ENDED_STATES: Final = (State.COMMITTED, State.RELEASED, State.EXPIRED)


class GroupRecord(NamedTuple):
    """One group's record of the transfer with a given id, as input for determining the transfer's outcome."""

    group: int
    coordinator: int | None
    """The coordinator group, or None if a release before version 1 did not report it."""
    outcome: int
    reservation_state: State | None = None
    """The reservation's state in this group: HELD, an end state, or NONE if it never opened.

    None for other transfers.
    """
    timestamp: int = 0
    transfer_fields: bytes = b""
    """The transfer's fields as requested, which distinguish two different transfers that used the same id."""
    homes: tuple[int, ...] = ()
    """The home groups of the transfer's accounts. They are needed for a failed later leg."""

    @property
    def is_posted(self) -> bool:
        """Whether the group reports that the transfer took effect. A transfer that is only prepared has not."""
        return took_effect(self.outcome) and self.outcome != Outcome.SECURED

    @property
    def is_refusal(self) -> bool:
        """Whether the group reports that the transfer did not take effect and never will."""
        return not self.is_posted and self.outcome not in UNDECIDED_OUTCOMES

    @property
    def is_final(self) -> bool:
        """Whether this record is the coordinator's, and therefore authoritative."""
        return self.outcome != Outcome.SECURED if self.coordinator is None else self.group == self.coordinator


class OutcomeCertainty(Enum):
    """How much is known about a transfer's outcome."""

    AS_SAID = "its outcome"
    REFUSED = "that it was refused, not why"
    OPEN = "nothing yet"


class ResolvedOutcome(NamedTuple):
    """What the records of all groups together say about one transfer id.

    Records are identified by their input index.
    """

    best: int
    """The index of the most authoritative record, which supplies the transfer's fields."""
    certainty: OutcomeCertainty
    other_posted: tuple[int, ...]
    """The indexes of the records of different transfers that took effect under the same id."""
    waits_for: int | None
    """An unresponsive group whose record is needed to be certain of the result, or None."""


def resolve_outcome(records: Sequence[GroupRecord], unresponsive: Collection[int] = ()) -> ResolvedOutcome:
    """Combine the records of all groups that know a transfer id. `records` must not be empty.

    `unresponsive` lists the groups that did not respond and may also have a record.
    """
    best_index = min(range(len(records)), key=lambda index: _authority_key(records[index]))
    record = records[best_index]
    certainty = OutcomeCertainty.AS_SAID
    if not record.is_posted and (record.outcome == Outcome.SECURED or not record.is_final):
        certainty = OutcomeCertainty.OPEN if record.outcome in UNDECIDED_OUTCOMES else OutcomeCertainty.REFUSED
    # An unresponsive group may have posted the first transfer.
    may_be_duplicate = is_conflict(record.outcome) and bool(unresponsive)
    # A coordinator stores every leg of a refused chain, even if a group that it did not hear from has posted that id.
    may_be_duplicate |= record.outcome == Outcome.CHAIN_FAILED and not set(record.homes).isdisjoint(unresponsive)
    if may_be_duplicate:
        certainty = OutcomeCertainty.OPEN
    if record.is_posted and record.reservation_state in _ENDED_STATES:
        unresponsive = [group for group in unresponsive if group != record.coordinator]
    required_groups = set(unresponsive if may_be_duplicate else ())
    if record.coordinator is not None and (record.reservation_state is not None or not record.is_posted):
        required_groups.add(record.coordinator)
    other_posted_indexes = (
        index
        for index, other_record in enumerate(records)
        if other_record.is_final and other_record.is_posted and other_record.transfer_fields != record.transfer_fields
    )
    return ResolvedOutcome(
        best_index,
        certainty,
        tuple(other_posted_indexes),
        min(required_groups.intersection(unresponsive), default=None),
    )


def _authority_key(record: GroupRecord) -> tuple[bool, bool, bool, int, int, int]:
    """Return a sort key that puts the most authoritative record first.

    The key prefers posted records, then the coordinator's, then a leg's own refusal reason. Id conflicts rank last
    among refusals.
    """
    vagueness = 2 if is_conflict(record.outcome) else record.outcome == Outcome.CHAIN_FAILED
    return (
        not record.is_posted,
        not record.is_final,
        record.outcome in UNDECIDED_OUTCOMES,
        vagueness,
        record.timestamp,
        record.group,
    )
