"""Withdraws an attempt of a cross-group transaction, so that it can run again instead of being refused.

**The problem.** A chain can be stuck for a reason that one group would never have: it must step back to prevent a
deadlock, or a concurrent transfer has changed the remaining amounts that its plan states. Its participants must free
what they have prepared. They may do so only if the coordinator can no longer post the chain, but a refusal would be
permanent.

**The steps.** Each step carries a time, `attempt_ns`, which refers to the timestamps of the participants' prepares.

1. A driver sends the coordinator an ABORT with the time of the latest prepare that it knows. If the coordinator has not
   decided, it logs that time as the chain's *fence*, and leaves the ids unused.
2. Every DECIDE names the earliest prepare that it relies on. If that is not later than the fence, the coordinator logs
   nothing and reports the fence.
3. A driver that knows the fence sends a RELEASE with it to the participants. A participant whose prepare is not later
   than the fence frees the money and the locks.
4. A router prepares the chain again, under any plan that has the same coordinator. If it knows the fence, its RESERVE
   names a time just after the fence.

**Attempt times.** A fence can come from a participant whose time is a year ahead of another participant's. The time of
a prepare in these steps is therefore its *attempt time*: the later of its row's timestamp and the time that its RESERVE
named. Only fences are compared with it. Ages, reads and velocity limits use the row's timestamp.

**The invariant.** A participant withdraws only a prepare that no accepted DECIDE can rely on, because both groups
compare the same two numbers. A prepare whose driver did not know the fence can fall before it, which only repeats steps
3 and 4. `tests/model` checks this with the switches `fences_checked`, `earliest_prepare_named`, `fences_named`,
`withdrawn_time_checked`, `attempt_time_checked`, `withdrawn_ids_bound` and `released_chains_aborted`.

**The ids stay bound.** After step 3, the ids are unused only for a transaction with the same first id and coordinator,
which may have other legs. Every other transaction finds the chain in the state RELEASED, and its driver has the chain
aborted. This is needed because drivers treat a group's other transaction as permanent. Suppose that group 0 has
prepared chain x, and is also the coordinator of a different transfer with the id x. That transfer's driver sees the
chain in group 0, and sends RELEASE to its own participant. If group 0 could post the transfer after withdrawing the
chain, it would create money.

**A retry keeps its first coordinator.** After a group was added, a router may plan the retry with another coordinator.
Its driver then meets the bound ids, and changes the plan to the first coordinator, which may no longer own any of the
accounts. That works only while no group has prepared the other plan, so routers query the groups of such a retry first.

**Single transfers** are withdrawn in the same way, but have a fence of their own. Their DECIDE names a prepare only
after the driver has seen a fence, because the compact formats have no room for that time. Every fence rejects a DECIDE
that names none, and runs skip an id that is fenced or bound.

**After a crash.** A participant's recovery worker learns of the fence from its DECIDE, and withdraws the prepare. A
chain that is withdrawn everywhere has no outcome until its caller retries.

**Example.** Group 0 prepares a chain at time 100, and a router's DECIDE to group 1 is delayed. A recovery worker has
group 1 log the fence 100, and group 0 withdraws. The delayed DECIDE names 100, so it posts nothing. The router prepares
again at time 130, and group 1 accepts the DECIDE that names 130.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from engine.core.cross_group.move_legs import has_same_transfers
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.outcomes import Outcome

NO_PREPARE_NS: Final = (1 << 64) - 1
"""The `attempt_ns` of a DECIDE that relies on no participant, and therefore passes every fence."""


def omit_fences(states: Mapping[int, TransactionState]) -> dict[int, TransactionState]:
    """Return the states of those groups that have an attempt on record."""
    return {group: logged for group, logged in states.items() if logged.state is not State.WITHDRAWN}


def is_attempt_of(other: PlannedTransaction, own: PlannedTransaction, *, may_be_replanned: bool) -> bool:
    """Return whether a logged transaction can be an attempt of the same request as `own`."""
    return other.transaction_id == own.transaction_id if may_be_replanned else has_same_transfers(other, own)


def find_bound_coordinator(
    own: PlannedTransaction, states: Mapping[int, TransactionState], *, may_be_replanned: bool = False
) -> int | None:
    """Return another coordinator if all reported states could be withdrawn prepares of `own`'s request under it."""
    coordinators = {logged.transaction.coordinator for logged in states.values()}
    if len(coordinators) != 1 or own.coordinator in coordinators:
        return None
    may_be_withdrawn = all(
        logged.state is State.RELEASED and is_attempt_of(logged.transaction, own, may_be_replanned=may_be_replanned)
        for logged in states.values()
    )
    return coordinators.pop() if may_be_withdrawn else None


def find_earliest_prepare(transaction: PlannedTransaction, prepared_states: Sequence[TransactionState]) -> int:
    """Return the `attempt_ns` of a DECIDE that relies on these prepares, which is 0 for a single transfer."""
    times_ns = (logged.timestamp_ns for logged in prepared_states)
    return min(times_ns, default=NO_PREPARE_NS) if transaction.leg_count > 1 else 0


def pass_fence(command: StepCommand, states: Mapping[int, TransactionState]) -> StepCommand:
    """Return a step with the time that it needs to pass the coordinator's fence, if the driver knows of a fence."""
    fence = states.get(command.transaction.coordinator)
    if fence is None or fence.state is not State.WITHDRAWN or command.attempt_ns:
        return command
    if command.step is Step.RESERVE:
        return command._replace(attempt_ns=min(fence.timestamp_ns + 2, NO_PREPARE_NS) & ~1)
    if command.step is not Step.DECIDE:
        return command
    times_ns = (states[group].timestamp_ns for group in command.transaction.participants)
    return command._replace(attempt_ns=min(times_ns, default=NO_PREPARE_NS))


def build_fence_step(transaction: PlannedTransaction, prepared_states: Sequence[TransactionState]) -> StepCommand:
    """Return the step that makes the coordinator reject every DECIDE that relies on one of these prepares."""
    attempt_ns = max(logged.timestamp_ns for logged in prepared_states)
    return StepCommand(
        Step.ABORT, transaction.coordinator, transaction, reason=Outcome.CHAIN_ABORTED, attempt_ns=attempt_ns
    )


def list_fenced_steps(transaction: PlannedTransaction, states: Mapping[int, TransactionState]) -> list[StepCommand]:
    """Return the steps that the coordinator's fence calls for, or nothing if no fence affects the transaction."""
    fence = states.get(transaction.coordinator)
    if fence is None or fence.state is not State.WITHDRAWN:
        return []
    if (fence.transaction.leg_count > 1) != (transaction.leg_count > 1):
        return []  # A chain and a single transfer share the id, and the fence covers only the other one.
    own_states = {
        group: states[group]
        for group in transaction.participants
        if group in states and states[group].transaction.digest == transaction.digest
    }
    if any(logged.state is State.RELEASED for logged in own_states.values()):  # That group may never prepare again.
        return [StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=Outcome.CHAIN_ABORTED)]
    return [
        StepCommand(Step.RELEASE, group, transaction, attempt_ns=fence.timestamp_ns)
        for group, logged in own_states.items()
        if logged.state is State.RESERVED and logged.timestamp_ns <= fence.timestamp_ns
    ]


def may_refuse_wrongly(transaction: PlannedTransaction, group: int) -> bool:
    """Return whether a participant validates amounts of a resolved plan that it cannot know to be current."""
    return any(resolved.coordinator != group for resolved in transaction.plan.resolved)
