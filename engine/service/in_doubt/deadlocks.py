"""Prevents deadlocks between cross-group transactions by giving priority to the older transaction.

**The problem.** A group makes a step wait if its result depends on open transactions. The step's own transaction may be
prepared in another group, so several transactions could wait in a cycle.

**The rule.** A transaction that others wait for must not itself wait for an older waiting transaction. It *steps back*
instead: it is withdrawn (`engine.core.cross_group.withdrawal`), and its router runs it again with the same age.

1. A group in which a step waits has its recovery worker drive the blocking transactions, without the grace period.
2. If such a transaction must wait too, the other group reports the oldest of its blockers that are known to wait.
3. The worker withdraws the transaction if that blocker is older. Its group then lets the waiting steps go before new
   prepares (`engine.service.in_doubt.prepare_gate`).

**The invariant.** Every cycle has a youngest transaction, which steps back, and the oldest transaction never does. A
group compares and reports only the priorities that it has stored itself, so the groups need not agree on an age.
`tests/model/waits.py` checks the rule. It needs only memory, which the next leader fills again after a crash.

**Exceptions.** No transaction steps back while one of its blockers waits for an unavailable group, because that group
may free enough money. If the blockers are unknown, as behind a recall, a transaction steps back after
`UNKNOWN_WAIT_NS_MAX`.

**Example.** Two full wallets pay each other 50 times, and each payment waits for the room that the opposite payments
would free. The 50 younger payments step back together. The older payments are refused, and then the younger ones.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import TransactionState
from engine.core.cross_group.step_responses import StepReply
from engine.service.in_doubt.prepare_gate import PrepareGate
from engine.storage.cross_group.open_transactions import POSITION_COLUMN, RESERVED_NS_COLUMN, OpenReferences

AGE_UNIT_NS: Final = 1_000_000_000
"""The precision of ages. It is coarse so that concurrent payments in one direction all stay or all step back."""
UNKNOWN_WAIT_NS_MAX: Final = 400_000_000
"""How long a transaction may wait for unknown blockers, in addition to the latency of its last step."""
WAITS_MAX: Final = 1 << 16
"""The most transactions whose waits, or whose next early recovery, a leader remembers."""
WAIT_TTL_NS: Final = 2_000_000_000
"""How long a transaction counts as waiting after a report, in addition to three times that report's latency."""
EARLY_RECOVERY_AGE_NS: Final = 30_000_000
"""The age at which a blocking transaction is first driven. It is driven again after its age has grown by half."""
EARLY_RECOVERIES_MAX: Final = 128
"""The most blocking transactions that one request hands to the recovery worker."""

_HAS_REPORT: Final = 3
"""The value in the `position` field of an in-doubt response that reports a blocker."""


class Priority(NamedTuple):
    """Orders transactions from the oldest to the youngest."""

    rank: int
    transaction_id: bytes


NO_WAITING_BLOCKER: Final = Priority((1 << 64) - 1, (1).to_bytes(16, "big"))
UNKNOWN_BLOCKER: Final = NO_WAITING_BLOCKER._replace(rank=NO_WAITING_BLOCKER.rank - 1)


def compute_priority(transaction: PlannedTransaction, deadline_ns: int) -> Priority:
    """Return a transaction's priority. Its abort deadline stands for its age, because all attempts share that time."""
    return Priority((deadline_ns // AGE_UNIT_NS + 1) << 16 | transaction.coordinator, transaction.transaction_id)


def must_step_back(own: Priority, oldest_blocker: Priority) -> bool:
    """Return whether a transaction that others wait for may not keep waiting for its blockers."""
    return oldest_blocker < own


def write_blocker_report(response: np.void, oldest: Priority) -> None:
    """Report the oldest blocker that is waiting too, in the unused fields of an in-doubt `STEP_RESPONSE`."""
    response["timestamp"], response["digest"] = oldest.rank, np.void(oldest.transaction_id)
    response["position"] = _HAS_REPORT


def read_blocker_report(reply: StepReply) -> Priority | None:
    """Return the blocker in the response to a blocked step, or None if the step must simply wait."""
    return Priority(reply.timestamp_ns, reply.digest) if any(reply.digest) and reply.position == _HAS_REPORT else None


class _Wait(NamedTuple):
    priority: Priority
    since_ns: int
    expires_ns: int


class DeadlockPreventer:
    """Tracks which of a group's prepared transactions wait in other groups. Use it only on the event loop."""

    def __init__(self, clock_ns: Callable[[], int], gate: PrepareGate) -> None:
        """`clock_ns` returns the group's time."""
        self._clock_ns, self._gate = clock_ns, gate
        self._waits = dict[int, _Wait]()
        """The waiting transactions by journal position, with the latest report last."""
        self._next_recovery_ns = dict[int, int]()
        self.blocking_groups: Callable[[bytes], frozenset[int]] = lambda _: frozenset()
        """Returns the unresponsive groups that a transaction waits for, given its id. The recovery worker sets it."""

    def select_for_recovery(self, blockers: OpenReferences) -> OpenReferences:
        """Return those of the transactions that block a step which the recovery worker must drive now."""
        now_ns, indexes = self._clock_ns(), list[int]()
        if len(self._next_recovery_ns) >= WAITS_MAX:
            self._next_recovery_ns.clear()
        blockers = blockers[blockers[:, RESERVED_NS_COLUMN] <= now_ns - EARLY_RECOVERY_AGE_NS]
        for index, (position, prepared_ns) in enumerate(blockers[:, [POSITION_COLUMN, RESERVED_NS_COLUMN]].tolist()):
            if len(indexes) < EARLY_RECOVERIES_MAX and self._next_recovery_ns.get(position, 0) <= now_ns:
                self._next_recovery_ns[position] = now_ns + (now_ns - prepared_ns) // 2
                indexes.append(index)
        return blockers[indexes]

    def build_report(self, positions: list[int], oldest_ids: Iterable[bytes]) -> Priority | None:
        """Describe the blockers at these journal positions, unless one of the oldest waits for an unavailable group."""
        if any(map(self.blocking_groups, oldest_ids)):
            return None
        now_ns = self._clock_ns()
        priorities = (wait.priority for wait in map(self._waits.get, positions) if wait and wait.expires_ns >= now_ns)
        return min(priorities, default=NO_WAITING_BLOCKER if positions else UNKNOWN_BLOCKER)

    def must_withdraw(self, prepared: TransactionState, deadline_ns: int, oldest: Priority, latency_ns: int) -> bool:
        """Record that a prepared transaction waits in another group, and return whether it steps back."""
        transaction, now_ns = prepared.transaction, self._clock_ns()
        while self._waits:
            position, wait = next(iter(self._waits.items()))
            if wait.expires_ns >= now_ns and len(self._waits) < WAITS_MAX:
                break
            del self._waits[position]
        since_ns = earlier.since_ns if (earlier := self._waits.pop(prepared.position, None)) else now_ns
        priority = compute_priority(transaction, deadline_ns)
        self._waits[prepared.position] = _Wait(priority, since_ns, now_ns + WAIT_TTL_NS + 3 * latency_ns)
        has_waited_long = now_ns - since_ns >= UNKNOWN_WAIT_NS_MAX + latency_ns
        is_due = has_waited_long if oldest == UNKNOWN_BLOCKER else must_step_back(priority, oldest)
        return is_due and self._gate.favor_waiters(transaction, latency_ns)
