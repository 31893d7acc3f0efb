"""Lets a participant stop counting a reservation's timeout, because its coordinator counts it differently.

Each group measures a timeout in its own time. From a participant's deadline on, reads of the account and refusals that
the reserved money could change wait for the coordinator's expiry. That can take days if the coordinator's time runs at
half speed, or if the participant's time has jumped.

1. The participant's recovery worker queries the coordinator about the overdue reservation, as usual.
2. If the coordinator still reports it as open some seconds after the deadline, the leader logs `SuspendDeadlines`.
3. The participant's deadline becomes `SUSPENDED_DEADLINE_NS`, so nothing waits for the reservation any more. An
   adjustment with a timeout sets a new deadline.
4. The worker keeps querying the coordinator at a limited rate (`engine.service.cross_group.recovery.deadlines`).

**The invariant.** Only the coordinator expires a reservation, so this change moves no money.

**After a crash.** The change has a journal block without rows, which a replay applies in its place.

**Example.** Group 0 reserves 60 of Alice's 100 for a week, and then its time jumps by a year. Seconds later, a read
returns 40 as available again. After a week, the coordinator expires the reservation, and group 0 frees the 60.
"""

from typing import Final

import msgspec

SUSPENDED_DEADLINE_NS: Final = (1 << 63) - 1
"""The deadline that no group's time reaches."""
ID_BYTES: Final = 16


class SuspendDeadlines(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="suspend deadlines"):
    """A logged change that suspends the deadlines of open reservations that other groups coordinate."""

    ids: bytes
    """The concatenated ids of the reservations."""
    due_ns: int
    """The latest deadline that is suspended. A later deadline comes from an adjustment that overtook this change."""

    def split_ids(self) -> set[bytes]:
        """Return the ids of the reservations."""
        return {self.ids[start : start + ID_BYTES] for start in range(0, len(self.ids), ID_BYTES)}
