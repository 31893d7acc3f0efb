"""Chooses the next steps of a cross-group transaction from the states that the groups have reported.

Routers and recovery workers share these pure functions, and `rule_cache` remembers their usual results. A
driver keeps the latest state that each group reported for the transaction's id. It sends the commands from
`next_steps`, stores the states in the responses, and repeats until nothing changes. A stored state can be out of date
but was once true, and groups ignore steps that no longer fit. Any number of drivers can therefore work on one
transaction at once.

Each rule below comes with the race that it prevents. The names in parentheses are switches of the model in
`tests/model`, where `test_planted_bugs_are_found` turns the rule off. "Different rows" means that callers used one id
for two different transfers.

1. Decide only after every participant has prepared the same plan (`decided_after_all`, `plans_compared`). Otherwise the
   coordinator credits 30, a second participant then refuses its debit, and money has been created.
2. Decide the prepared amounts (`secured_amount_decided`). Otherwise a balancing transfer asks for 100, the participant
   prepares the 40 that the payer has, and the coordinator credits 100. DECIDE also names the returned reservation
   amounts that participants rely on, because a concurrent commit may have used them up.
3. Prepare a dependent transfer first in the group that would refuse it for a missing original
   (`followers_start_at_home`). Otherwise one router, which did not find the original, logs a refusal in that group
   while another router posts the same id elsewhere.
4. Report a participant's refusal to the coordinator, and give the caller only the coordinator's decision
   (`refusals_carried`, `refusal_told_by_decider`). Otherwise a caller is told "refused" by one group although an
   earlier attempt under another plan is already posted. Of several refusals, the driver reports the one that a single
   group would have found first.
5. If one id has different rows, let the version that can still be decided go first, and refuse the other as a conflict
   (`conflicts_carried`). Otherwise a payment of 30 is prepared, a payment of 50 with the same id aborts at the
   coordinator first, and both fail. If the versions block each other and the caller's version was refused by a
   participant for its own reason, the caller receives that reason instead of a conflict.
6. Record the ids of a refused transaction in all of its groups before responding (`ids_burned`). Otherwise the caller
   is told "refused", reuses a leg's id in a group that never saw the transaction, and the id has two outcomes.
7. If a participant has refused another plan of the same rows, refuse this plan for the same reason. That group ignores
   this plan's RESERVE, so the participants that have prepared would otherwise wait without end.
8. Apply the coordinator's decision exactly, and release money that was prepared under another plan or for different
   rows (`workers_ask`). Otherwise a recovery worker commits its prepared debit of 30 although the coordinator refused
   the credit.
9. If a plan for the same rows is on record, drive that plan instead of a new one. Otherwise a retry after an account
   split waits for groups that have prepared the first plan and ignore the second. If a participant has decided another
   plan, release this plan at once, and report that decision (`is_superseded`).
10. Only the recovery worker of a prepared participant withdraws a transaction at the deadline, and only while another
    participant has not prepared (`aborts_by_holders_only`, `deadline_aborts`). Otherwise the prepared money would stay
    reserved during that participant's outage. With two groups there is no other participant, so the deadline
    never keeps the worker from DECIDE.
11. A recovery worker eventually withdraws a transaction for which a split account's bucket stays underfunded. Otherwise
    the prepared money would stay reserved while that bucket's recall waits for an unavailable group.
12. Respond POSTED only after the money has arrived in every credited group, including money returned from a
    reservation, and after all groups have opened or ended the reservations concerned (`posted_told_after_credits`,
    `holds_marked`). Otherwise the caller sees POSTED, spends the 30 at once, and is refused because COMMIT is still in
    transit.
13. If several plans of the same rows each wait for a coordinator that has another of them on record, report a refusal
    (`standoffs_refused`). For example, plan A is prepared at plan B's coordinator, and plan B at plan A's. Neither can
    ever be decided, so callers would otherwise retry without end. Every driver finds the same cycle and reports the
    same refusal.
14. Withdraw a transaction that must step back, or whose plan is out of date, instead of refusing it
    (`engine.core.cross_group.withdrawal`). Rules 5 to 8 and 13 still hold, because a participant keeps the ids of a
    withdrawn prepare for the same chain and coordinator.
15. If a participant has released the plan or recorded its ids as refused, send the coordinator ABORT instead of a
    query. The coordinator normally ignores it and reports its decision. However, a restore can keep the participant's
    record and lose that decision. The participant never prepares again, so the id would otherwise get no outcome.
16. If two plans of one payment request block each other, withdraw them instead of following rule 5. Otherwise the
    request would be refused as a reuse of its own id (`engine.core.replanning`).
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Final, NamedTuple

from engine.core.cross_group.bounded_legs import choose_bound_reason, list_variable_legs
from engine.core.cross_group.move_legs import has_same_transfers, list_caller_legs
from engine.core.cross_group.plan import PlannedTransaction, conflict_outcomes
from engine.core.cross_group.prepare_order import select_next_groups
from engine.core.cross_group.states import REFUSED_STATES, State, Step, StepCommand, TransactionState, took_effect
from engine.core.cross_group.withdrawal import (
    build_fence_step,
    find_earliest_prepare,
    list_fenced_steps,
    may_refuse_wrongly,
    omit_fences,
    pass_fence,
)
from engine.core.outcomes import Outcome, build_precedence_ranks, is_conflict

_OUTCOME_RANKS: Final = build_precedence_ranks().tolist()
_UNDECIDED_STATES: Final = (State.RESERVED, State.REFUSED)
"""States in which a participant does not know the coordinator's decision."""
_ABANDONED_STATES: Final = (State.RELEASED, State.TOMBSTONE)
"""States in which a participant has learned that the coordinator will not post the plan."""


class DriverContext(NamedTuple):
    """Says whether a router or a recovery worker drives a cross-group transaction, and why it may give up."""

    worker_group: int | None = None
    """The group whose recovery worker drives the transaction, or None if a router drives it.

    That group's state must be among the states that are passed to `next_steps`.
    """
    is_overdue: bool = False
    """Whether the recovery worker's group has a prepared amount, or a caller's reservation, that is past its
    deadline.
    """
    must_abort: bool = False
    """Whether the recovery worker must have the transaction refused, because its groups accept no common plan."""
    must_withdraw: bool = False
    """Whether the driver must withdraw the prepares, unless the transaction is already decided or refused."""
    confirmed_digest: bytes = b""
    """The digest of a plan that a group has doubted, and whose amounts the router has since read again."""
    may_be_replanned: bool = False
    """Whether the same request may have other rows under the transaction's id (`engine.core.replanning`)."""


ROUTER_CONTEXT: Final = DriverContext()
REPLANNING_CONTEXT: Final = DriverContext(may_be_replanned=True)


def record_response(states: MutableMapping[int, TransactionState], group: int, logged: TransactionState | None) -> None:
    """Store the state that a group has reported. If it has reported none, forget its withdrawn prepare."""
    if logged is not None:
        states[group] = logged
    elif group in states and states[group].state is State.RESERVED:
        del states[group]


def next_steps(
    own: PlannedTransaction, states: Mapping[int, TransactionState], context: DriverContext = ROUTER_CONTEXT
) -> tuple[StepCommand, ...]:
    """Return the two-phase commit steps to send next, in order, or nothing if the driver must wait or has finished.

    The driver is the router or recovery worker that runs the transaction. `own` is the transaction as the driver
    planned it, or as the worker's group has logged it. `states` maps each group to its latest known state for the
    transaction's id. That state may describe different transfers, or a different assignment to groups. Groups without a
    known state are left out.
    """
    recorded_states = omit_fences(states)
    if context.worker_group is not None and not recorded_states:
        return ()  # The transaction is withdrawn, and only a router starts it again.
    return tuple(
        pass_fence(command, states)
        for transaction in _plans_to_drive(own, recorded_states)
        for command in list_fenced_steps(transaction, states)
        or _next_steps_for_plan(transaction, recorded_states, context)
    )


def _plans_to_drive(own: PlannedTransaction, states: Mapping[int, TransactionState]) -> list[PlannedTransaction]:
    """Return the transactions that must be driven to completion under the id of transaction `own`.

    These are all versions that any group has logged under the id, plus `own`. `own` is left out if its transfers are
    already logged, with any assignment of legs to groups. A transaction that uses the id only in a later leg is left to
    its own router or recovery workers, because `states` does not describe it.
    """
    transactions = {states[group].transaction.digest: states[group].transaction for group in sorted(states)}
    on_record = [
        transaction for transaction in transactions.values() if transaction.transaction_id == own.transaction_id
    ]
    return on_record if any(has_same_transfers(transaction, own) for transaction in on_record) else [*on_record, own]


def _next_steps_for_plan(
    transaction: PlannedTransaction, states: Mapping[int, TransactionState], context: DriverContext
) -> list[StepCommand]:
    coordinator_state = states.get(transaction.coordinator)
    if coordinator_state is None:
        return _before_decision(transaction, states, context)
    participant_states = [(group, states.get(group)) for group in transaction.participants]
    if coordinator_state.transaction.digest != transaction.digest:
        return [
            _after_other_plan(transaction, coordinator_state, group)
            for group, logged_state in participant_states
            if _is_prepared(logged_state, transaction)
        ]
    if coordinator_state.state in REFUSED_STATES:
        return [
            command
            for group, logged_state in participant_states
            for command in _after_refusal(transaction, coordinator_state, group, logged_state)
        ]
    return [
        command
        for group, logged_state in participant_states
        for command in _after_decision(transaction, coordinator_state, group, logged_state)
    ]


def _is_prepared(logged: TransactionState | None, transaction: PlannedTransaction) -> bool:
    return logged is not None and logged.state is State.RESERVED and logged.transaction.digest == transaction.digest


def _after_other_plan(transaction: PlannedTransaction, decided: TransactionState, group: int) -> StepCommand:
    """Return the command for a participant that has prepared a different plan than the coordinator decided.

    The command is normally RELEASE. The exception is a posted plan with the same rows and coordinator that includes
    this participant. A coordinator decides only what every participant has prepared, so the two plans are the same
    transaction. They differ because accounts moved to a new group, which the coordinator already knows and this
    participant does not (see `engine.core.reshard_history`).
    """
    has_same_rows = (
        decided.transaction.rows == transaction.rows and decided.transaction.coordinator == transaction.coordinator
    )
    if has_same_rows and took_effect(decided) and group in decided.transaction.participants:
        step = Step.HOLD if transaction.reservation_legs else Step.COMMIT
        return StepCommand(step, group, transaction, decided.amounts, decided.given_back)
    return StepCommand(Step.RELEASE, group, transaction)


def _after_refusal(
    transaction: PlannedTransaction, decided: TransactionState, group: int, logged: TransactionState | None
) -> list[StepCommand]:
    if logged is None:
        return [StepCommand(Step.ABORT, group, transaction, reason=decided.reason, leg=decided.leg)]
    return [StepCommand(Step.RELEASE, group, transaction)] if _is_prepared(logged, transaction) else []


def _before_decision(
    transaction: PlannedTransaction, states: Mapping[int, TransactionState], context: DriverContext
) -> list[StepCommand]:
    participant_states = [states[group] for group in transaction.participants if group in states]
    same_plan = [
        logged_state for logged_state in participant_states if logged_state.transaction.digest == transaction.digest
    ]
    prepared_states = [logged_state for logged_state in same_plan if logged_state.state is State.RESERVED]
    conflicting_state = next(
        (
            logged_state
            for logged_state in participant_states
            if not has_same_transfers(logged_state.transaction, transaction)
        ),
        None,
    )
    if conflicting_state is not None:
        may_wait = _may_be_decided(transaction.transaction_id, states)
        return [] if may_wait else _end_conflict(transaction, conflicting_state, prepared_states, context)
    refused_states = [logged_state for logged_state in same_plan if logged_state.state is State.REFUSED]
    if not refused_states and is_superseded(transaction, states):
        prepared_groups = (group for group in transaction.participants if _is_prepared(states.get(group), transaction))
        return [StepCommand(Step.RELEASE, group, transaction) for group in prepared_groups]
    if prepared_states:  # A group that refused another plan of the same rows will never prepare this plan.
        refused_states += [
            logged_state
            for logged_state in participant_states
            if logged_state.state in REFUSED_STATES and logged_state.transaction.digest != transaction.digest
        ]
    if refused_states:
        failed_leg, reason = first_refusal((logged_state.leg, logged_state.reason) for logged_state in refused_states)
        return [_abort_command(transaction, reason, failed_leg)]
    worker_group = context.worker_group
    if worker_group in transaction.participants and _is_prepared(states.get(worker_group), transaction):
        if context.must_abort:
            return [_abort_command(transaction, Outcome.CHAIN_ABORTED, 0)]
        if context.is_overdue and len(prepared_states) < len(transaction.participants):
            return [build_fence_step(transaction, prepared_states)]
    return _advance_attempt(transaction, states, prepared_states, context)


def _advance_attempt(
    transaction: PlannedTransaction,
    states: Mapping[int, TransactionState],
    prepared_states: list[TransactionState],
    context: DriverContext,
) -> list[StepCommand]:
    """Return the next steps of an undecided transaction that nothing refuses."""
    if context.must_withdraw:
        return [build_fence_step(transaction, prepared_states)] if prepared_states else []
    if len(prepared_states) == len(transaction.participants):
        return [build_decide_step(transaction, prepared_states)]
    if len(prepared_states) < sum(group in states for group in transaction.participants):
        return (
            [_request_decision(transaction, states)] if _should_query_coordinator(transaction, states, context) else []
        )
    groups_to_prepare = transaction.participants if prepared_states else transaction.first_participants
    next_groups = select_next_groups(transaction, [group for group in groups_to_prepare if group not in states])
    return [build_reserve_step(transaction, group, context) for group in next_groups]


def build_reserve_step(transaction: PlannedTransaction, group: int, context: DriverContext) -> StepCommand:
    """Return a participant's RESERVE step, which is tentative if a refusal could rest on outdated amounts."""
    is_tentative = may_refuse_wrongly(transaction, group) and transaction.digest != context.confirmed_digest
    return StepCommand(Step.RESERVE, group, transaction, is_tentative=is_tentative)


def _may_be_decided(chain_id: bytes, states: Mapping[int, TransactionState]) -> bool:
    """Return whether a logged, undecided transaction with the id `chain_id` can still be decided by its coordinator.

    That is the case if none of its groups is known to have a different transaction. Conflicting transactions must wait
    for the decision, because their ABORT could otherwise reach that coordinator first.
    """
    undecided_transactions = [
        logged_state.transaction
        for logged_state in states.values()
        if logged_state.state in _UNDECIDED_STATES and logged_state.transaction.transaction_id == chain_id
    ]
    return any(
        transaction.coordinator not in states
        and all(
            states[group].transaction.digest == transaction.digest
            for group in transaction.participants
            if group in states
        )
        for transaction in undecided_transactions
    )


def _end_conflict(
    transaction: PlannedTransaction,
    conflicting_state: TransactionState,
    prepared_states: list[TransactionState],
    context: DriverContext,
) -> list[StepCommand]:
    """Return the steps for a transaction of which a different transfer has taken an id (rules 5 and 16)."""
    if context.may_be_replanned and conflicting_state.state is State.RESERVED:
        return [build_fence_step(transaction, prepared_states)] if prepared_states else []
    conflicts = enumerate(conflict_outcomes(transaction, conflicting_state.transaction))
    leg, reason = next(pair for pair in conflicts if pair[1] is not Outcome.CHAIN_FAILED)
    return [_abort_command(transaction, reason, leg)]


def first_refusal(refusals: Iterable[tuple[int, int]]) -> tuple[int, int]:
    """Of the refusals from several groups, return the one that a single group validating all legs would find first.

    Each refusal is a pair (leg index, `Outcome`).
    """
    return min(refusals, key=lambda refusal: (refusal[0], _OUTCOME_RANKS[refusal[1]]))


def _should_query_coordinator(
    transaction: PlannedTransaction, states: Mapping[int, TransactionState], context: DriverContext
) -> bool:
    """Return whether to query the coordinator after a participant reported a finished or differently routed
    transaction.

    A router always queries. A recovery worker queries only if its group has prepared the transaction, or holds an
    amount that is past its deadline. A caller's reservation that is not yet due is no reason to query.
    """
    return (
        context.worker_group is None
        or context.is_overdue
        or _is_prepared(states.get(context.worker_group), transaction)
    )


def build_decide_step(transaction: PlannedTransaction, prepared_states: list[TransactionState]) -> StepCommand:
    """Return the DECIDE step that relies on the prepares of all participants."""
    if len(prepared_states) == 1:  # One participant's amounts and bounds need no merging.
        (logged,) = prepared_states
        attempt_ns = logged.timestamp_ns if transaction.leg_count > 1 else 0
        return StepCommand(
            Step.DECIDE, transaction.coordinator, transaction, logged.amounts, logged.given_back, 0, 0, attempt_ns
        )
    amounts = tuple(map(min, zip(*(logged_state.amounts for logged_state in prepared_states), strict=True)))
    expected_returns = [logged_state.given_back for logged_state in prepared_states if logged_state.given_back]
    given_back = list(map(max, zip(*expected_returns, strict=True)))
    for leg in list_variable_legs(transaction) if given_back else ():
        given_back[leg] = choose_bound_reason(leg, prepared_states)
    attempt_ns = find_earliest_prepare(transaction, prepared_states)
    return StepCommand(
        Step.DECIDE, transaction.coordinator, transaction, amounts, tuple(given_back), attempt_ns=attempt_ns
    )


def _abort_command(transaction: PlannedTransaction, reason: int, leg: int) -> StepCommand:
    leg = min(leg, transaction.leg_count - 1)  # The refusal may come from a plan with more move legs.
    return StepCommand(Step.ABORT, transaction.coordinator, transaction, reason=reason, leg=leg)


def _request_decision(transaction: PlannedTransaction, states: Mapping[int, TransactionState]) -> StepCommand:
    """Return the step that makes the coordinator report its decision, or replace a refusal that it lost (rule 15)."""
    for logged in (states[group] for group in transaction.participants if group in states):
        if logged.state in _ABANDONED_STATES and logged.transaction.digest == transaction.digest:
            return _abort_command(transaction, logged.reason or Outcome.CHAIN_ABORTED, logged.leg)
    return StepCommand(Step.ASK, transaction.coordinator, transaction)


def _after_decision(
    transaction: PlannedTransaction, decided: TransactionState, group: int, logged: TransactionState | None
) -> list[StepCommand]:
    """Return the steps that tell one participant the coordinator's decision or, after that, which reservations
    expired.
    """
    if logged is None:  # The decision's step needs the time of the prepare (`step_record.step_time_ns`).
        return [StepCommand(Step.ASK, group, transaction)]
    if _is_prepared(logged, transaction):
        step = Step.HOLD if transaction.reservation_legs else Step.COMMIT
        return [StepCommand(step, group, transaction, decided.amounts, decided.given_back)]
    if logged.state is not State.HELD or logged.transaction.digest != transaction.digest:
        return []
    return [
        StepCommand(Step.EXPIRE, group, transaction, given_back=(coordinator_reservation.expired,), leg=leg)
        for leg, coordinator_reservation, reservation in zip(
            transaction.reservation_legs, decided.reservations, logged.reservations, strict=True
        )
        if coordinator_reservation.state is State.EXPIRED and reservation.state is State.HELD
    ]


def reportable_decision(own: PlannedTransaction, states: Mapping[int, TransactionState]) -> TransactionState | None:
    """Return the logged decision of a cross-group transaction if it may be reported, or None if the caller must wait.

    `leg_outcomes` converts the decision into one outcome per leg. The same transfers may have been attempted in
    different groups. An attempt that took effect wins, even if another was refused because the transfer to commit,
    release or reverse was not found.
    """
    states = omit_fences(states)
    transactions = _plans_to_drive(own, states)
    posted_transactions = [
        transaction
        for transaction in transactions
        if has_same_transfers(transaction, own) and _is_posted(transaction, states)
    ]
    current_transactions = [transaction for transaction in transactions if not is_superseded(transaction, states)]
    for transaction in posted_transactions or current_transactions or transactions:
        coordinator_state = states.get(transaction.coordinator)
        if coordinator_state is not None and has_same_transfers(transaction, own):
            result = _reportable_decision_for_plan(transaction, coordinator_state, states)
            if result is not None:
                return result
    return _refusal_for_plan_cycle(own, states)


def _is_posted(transaction: PlannedTransaction, states: Mapping[int, TransactionState]) -> bool:
    coordinator_state = states.get(transaction.coordinator)
    return (
        coordinator_state is not None
        and coordinator_state.transaction.digest == transaction.digest
        and took_effect(coordinator_state)
    )


def _refusal_for_plan_cycle(own: PlannedTransaction, states: Mapping[int, TransactionState]) -> TransactionState | None:
    """Return a refusal if attempts of one transaction with different coordinators block each other permanently.

    Otherwise return None. Each attempt's plan points to the plan that its coordinator has on record. A state never
    changes its coordinator, so plans of the same transfers that form a cycle can never be decided. Every driver reaches
    the same cycle, whichever plan it starts from. The reason is that of a group in the cycle that refused, or else
    CHAIN_ABORTED.
    """
    cycle: list[TransactionState] = []
    transaction = next(
        (candidate for candidate in _plans_to_drive(own, states) if has_same_transfers(candidate, own)), own
    )
    while (logged_state := states.get(transaction.coordinator)) is not None and logged_state not in cycle:
        if (
            not has_same_transfers(logged_state.transaction, own)
            or logged_state.transaction.coordinator == transaction.coordinator
        ):
            return None  # The state is another transfer's, or this coordinator can decide its own plan.
        cycle.append(logged_state)
        transaction = logged_state.transaction
    if logged_state is None:
        return None
    coordinators = {member.transaction.coordinator for member in cycle[cycle.index(logged_state) :]}
    cycle_states = [states[group] for group in sorted(coordinators)]
    aborted_state = cycle_states[0]._replace(state=State.TOMBSTONE, reason=Outcome.CHAIN_ABORTED, leg=0)
    return next((candidate for candidate in cycle_states if candidate.state is State.REFUSED), aborted_state)


def _reportable_decision_for_plan(
    transaction: PlannedTransaction, decided: TransactionState, states: Mapping[int, TransactionState]
) -> TransactionState | None:
    if decided.transaction.digest != transaction.digest:
        return (
            _find_id_owner(transaction, decided, states)
            if not has_same_transfers(decided.transaction, transaction)
            else None
        )
    if decided.state in REFUSED_STATES:
        participant_states = [states.get(group) for group in transaction.participants]
        if None in participant_states:
            return None
        conflicting_states = (
            logged_state
            for logged_state in participant_states
            if logged_state and not has_same_transfers(logged_state.transaction, transaction)
        )
        return next(conflicting_states, decided)
    applied_groups = {
        group for group in transaction.participants if _has_applied_decision(states.get(group), transaction)
    }
    required_groups = (
        set(transaction.participants)
        if transaction.reservation_legs or any(decided.given_back)
        else transaction.credited_groups
    )
    return decided if required_groups <= applied_groups else None


def _find_id_owner(
    transaction: PlannedTransaction, decided: TransactionState, states: Mapping[int, TransactionState]
) -> TransactionState:
    """Return the logged state to report if several different transfers have used the same id.

    The id belongs to a decided transfer that differs from `transaction` and was not itself refused as an id conflict.
    That transfer's state is returned if it exists.

    Otherwise the other transfers may have been refused because of `transaction`. If `decided` is an id conflict, a
    participant's refusal of `transaction` for any other reason is preferred. The fallback is `decided`.
    """
    conflicting_states = [
        states[group] for group in sorted(states) if not has_same_transfers(states[group].transaction, transaction)
    ]
    decided_states = [
        logged_state
        for logged_state in conflicting_states
        if states.get(logged_state.transaction.coordinator) == logged_state
    ]
    owner = next((logged_state for logged_state in decided_states if not _is_refused_as_conflict(logged_state)), None)
    if owner is not None or not _is_refused_as_conflict(decided):
        return owner or decided
    participant_states = (states[group] for group in transaction.participants if group in states)
    refused_states = (
        logged_state
        for logged_state in participant_states
        if has_same_transfers(logged_state.transaction, transaction) and logged_state.state is State.REFUSED
    )
    return next((logged_state for logged_state in refused_states if not is_conflict(logged_state.reason)), decided)


def _is_refused_as_conflict(logged: TransactionState) -> bool:
    return logged.state in REFUSED_STATES and is_conflict(logged.reason)


def _has_applied_decision(logged: TransactionState | None, transaction: PlannedTransaction) -> bool:
    return (
        logged is not None
        and logged.transaction.digest == transaction.digest
        and logged.state in (State.COMMITTED, State.HELD)
    )


def is_conflicting_chain(own: PlannedTransaction, decision: TransactionState) -> bool:
    """Return whether `own` is a chain of which another transaction has taken an id."""
    return decision.transaction is not own and own.leg_count > 1 and not has_same_transfers(decision.transaction, own)


def leg_outcomes(own: PlannedTransaction, logged: TransactionState) -> tuple[Outcome, ...]:
    """Convert the coordinator's decision into one outcome for each leg of the caller's transaction."""
    if not has_same_transfers(logged.transaction, own):
        conflicts = conflict_outcomes(own, logged.transaction)
        return tuple(conflicts[leg] for leg in list_caller_legs(own))
    legs = list_caller_legs(logged.transaction)
    if took_effect(logged):
        return (Outcome.POSTED,) * len(legs)
    if logged.reason == Outcome.CHAIN_FAILED:  # No leg was refused, so these were the unused ids of a longer chain.
        return (Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN,) * len(legs)
    reasons = [Outcome.CHAIN_FAILED] * len(legs)
    reasons[bisect_left(legs, logged.leg)] = Outcome(logged.reason)
    return tuple(reasons)


# Recognizes a plan that can never post, because the same transfers were decided on another route.
#
# For example, a sale is prepared in the shop's home group, and its router crashes. The shop is split, and the retry
# posts the sale in the payer's group alone. That group will never prepare the first plan, whose coordinator knows
# nothing.


def is_superseded(transaction: PlannedTransaction, states: Mapping[int, TransactionState]) -> bool:
    """Return whether a participant knows another coordinator's decision on the same transfers.

    `states` maps groups to their reported states, and must not contain fences.
    """
    return any(
        logged.transaction.coordinator != transaction.coordinator
        and group in transaction.participants
        and (logged.transaction.coordinator == group or logged.state in (State.COMMITTED, State.HELD))
        and has_same_transfers(logged.transaction, transaction)
        for group, logged in states.items()
    )
