"""Applies log records to a model group's accounts and states, using the engine's own state transitions."""

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.required_funds import LegAmounts, required_reservations
from engine.core.cross_group.states import (
    REFUSED_STATES,
    VALIDATED_STEPS,
    LegValidation,
    State,
    Step,
    StepCommand,
    TransactionState,
    is_accepted,
    next_state,
)
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from tests.model.judge import LOCKED, SHORT, Draft, judge, run_leg
from tests.model.ledger import FROZEN, hold, reserve
from tests.model.setup import Group, Setup, bounded_legs, find_resolved, latest_time, original_coordinator, transit

LAGGING_TIME = 1
"""The time of every row in a lagging group, which no fence precedes."""


def apply(setup: Setup, at: int, group: Group, request: int, order: StepCommand) -> Group:
    """Apply one command in group `at`. Return the same group object if nothing is logged."""
    binding, visible = setup.find_binding(group, order.transaction), setup.hide_other_fences(group, order.transaction)
    logged = binding or setup.says(visible._replace(bindings=frozenset()), request)
    if logged and logged.state is State.WITHDRAWN:
        logged = logged if _is_fenced(setup, logged, order) else None
    if logged and (binding or logged.state is State.WITHDRAWN or setup.request_of[logged.transaction] != request):
        return group  # A fence covers the command, or another chain has bound or taken the id in this group.
    order = _misread(setup, logged, order)
    if _commits_again(setup, logged, order):
        draft = Draft(list(group.accounts), list(group.states), group.epoch)
        _run_legs(setup, at, draft, order.transaction, order.amounts, order.given_back)
        return group._replace(accounts=tuple(draft.accounts))
    before = None if _forgets(setup, logged, order) else logged
    if not is_accepted(before, order) or not _serves_its_map(setup, group, order):
        return group
    if order.step in VALIDATED_STEPS and not _knows_its_plan(setup, group, order.transaction):
        return group
    if order.attempt_ns and order.step not in VALIDATED_STEPS and at not in setup.scenario.old_groups:
        return _withdraw(setup, at, group, request, order)
    return _log(setup, at, group, request, order, before)


def _is_fenced(setup: Setup, fence: TransactionState, order: StepCommand) -> bool:
    """Return whether a coordinator's fence makes it ignore a command."""
    is_checked = (
        setup.rules.fences_checked if order.step is Step.DECIDE else order.step is Step.ABORT and order.attempt_ns
    )
    return bool(is_checked) and order.attempt_ns <= fence.timestamp_ns


def _withdraw(setup: Setup, at: int, group: Group, request: int, order: StepCommand) -> Group:
    """Log a fence in the coordinator, or withdraw a prepare in a participant."""
    entry, prepared = (request, order.attempt_ns), group.states[request]
    if prepared is None:
        visible = setup.hide_other_fences(group, order.transaction).fences
        replaced = {fence for fence in visible if setup.request_of[fence[0]] == request}
        return group._replace(fences=group.fences - replaced | {(order.transaction, order.attempt_ns)})
    uses_row_time = at in setup.scenario.lagging_groups and not setup.rules.attempt_time_checked
    prepared_time = LAGGING_TIME if uses_row_time else prepared.timestamp_ns
    if prepared_time > order.attempt_ns and setup.rules.withdrawn_time_checked:
        return group
    draft = Draft(list(group.accounts), list(group.states), group.epoch)
    secure(setup, at, draft, prepared.transaction, prepared.amounts, -1)
    draft.states[request] = None
    bindings = group.bindings | {prepared.transaction} if setup.rules.withdrawn_ids_bound else group.bindings
    return group._replace(
        accounts=tuple(draft.accounts),
        states=tuple(draft.states),
        withdrawn=group.withdrawn | {entry},
        bindings=bindings,
    )


def _log(
    setup: Setup, at: int, group: Group, request: int, order: StepCommand, before: TransactionState | None
) -> Group:
    draft, judged = Draft(list(group.accounts), list(group.states), group.epoch), LegValidation()
    if order.step in VALIDATED_STEPS:
        judged = judge(setup, at, draft, request, order)
        is_outdated = judged.reason == Outcome.CHAIN_ABORTED and at not in setup.scenario.old_groups
        if judged.reason in (SHORT, LOCKED) or (is_outdated and setup.scenario.withdrawals_max):
            return group
        # Discard the trial effects, because they are not what gets logged.
        if judged.reason or order.step is Step.RESERVE:
            draft = Draft(list(group.accounts), list(group.states), group.epoch)
    after = next_state(before, order, judged)
    if after.state is State.RESERVED and setup.scenario.withdrawals_max:
        row_time = LAGGING_TIME if at in setup.scenario.lagging_groups else latest_time(group.withdrawn, request) + 1
        after = after._replace(timestamp_ns=max(row_time, 0 if at in setup.scenario.old_groups else order.attempt_ns))
    draft.states[request] = after
    _book(setup, at, draft, before, after, order)
    bindings = frozenset(bound for bound in group.bindings if setup.request_of[bound] != request)
    return group._replace(accounts=tuple(draft.accounts), states=tuple(draft.states), bindings=bindings)


def _misread(setup: Setup, logged: TransactionState | None, order: StepCommand) -> StepCommand:
    """Inject the bug in which a command's plan is not compared with the recorded plan."""
    if setup.rules.plan_checked or logged is None or order.step in VALIDATED_STEPS or order.step is Step.ABORT:
        return order
    return order._replace(transaction=logged.transaction)


def _forgets(setup: Setup, logged: TransactionState | None, order: StepCommand) -> bool:
    """Return whether an injected bug makes the group ignore its recorded state and run the step again."""
    if logged is None:
        return False
    late = order.step is Step.RESERVE and logged.state is State.RELEASED and not setup.rules.late_reserve_ignored
    return late or (order.step is Step.DECIDE and logged.state is State.POSTED and not setup.rules.first_state_final)


def _commits_again(setup: Setup, logged: TransactionState | None, order: StepCommand) -> bool:
    """Return whether an injected bug makes the group apply a repeated COMMIT again."""
    if setup.rules.committed_once or logged is None or order.step is not Step.COMMIT:
        return False
    return logged.state is State.COMMITTED


def _serves_its_map(setup: Setup, group: Group, order: StepCommand) -> bool:
    """Return whether the group accepts the command's split map. A first step needs its bucket; no map is too old."""
    epoch = setup.epoch_of[order.transaction]
    if order.step in VALIDATED_STEPS:
        return epoch <= group.epoch or not setup.rules.bucket_must_exist
    return epoch >= group.epoch or setup.rules.old_maps_finish


def _knows_its_plan(setup: Setup, group: Group, chain: PlannedTransaction) -> bool:
    """Return False if the group recorded a leg's original transfer under a different plan.

    The group then responds with that plan and logs nothing.
    """
    for leg in range(chain.leg_count if setup.rules.originals_plan_asked else 0):
        original = setup.original(chain, leg)
        logged = group.states[original.request] if original else None
        if original and logged and logged.state not in REFUSED_STATES and logged.state is not State.RELEASED:
            laid_out = (logged.transaction.plan.sides[original.leg], logged.transaction.coordinator)
            if laid_out != (chain.plan.sides[leg], original_coordinator(chain, leg)):
                return False
    return True


def _book(
    setup: Setup, at: int, draft: Draft, before: TransactionState | None, after: TransactionState, order: StepCommand
) -> None:
    """Update the accounts for a state change. The legs of a decision were already booked during validation."""
    if order.step is Step.EXPIRE:
        if at in order.transaction.plan.sides[order.leg]:
            hold(draft.accounts, *setup.slots_of(at, order.transaction, order.leg), -order.given_back[0])
    elif after.state is State.RESERVED:
        secure(setup, at, draft, after.transaction, after.amounts, +1)
    elif before is not None:
        secure(setup, at, draft, before.transaction, before.amounts, -1)
        if order.step is not Step.RELEASE:
            _run_legs(setup, at, draft, after.transaction, after.amounts, after.given_back)


def _run_legs(
    setup: Setup,
    at: int,
    draft: Draft,
    chain: PlannedTransaction,
    amounts: tuple[int, ...],
    given_back: tuple[int, ...],
) -> None:
    for leg in setup.applied_legs(at, chain):
        run_leg(setup, at, draft, chain, leg, amounts[leg], given_back[leg] if given_back else 0)


def secure(setup: Setup, at: int, draft: Draft, chain: PlannedTransaction, amounts: tuple[int, ...], sign: int) -> None:
    """Reserve (+1) or release (-1) the amounts that a transaction needs on this group's accounts."""
    if not setup.rules.legs_in_order:
        for leg in setup.own_legs(at, chain):
            hold(draft.accounts, *setup.slots_of(at, chain, leg), sign * amounts[leg])
        return
    unbalanced = 0
    for slot, (debits, credits) in net(setup, at, chain, amounts).items():
        reserve(draft.accounts, slot, sign * debits, sign * credits)
        unbalanced += debits - credits
    if unbalanced:  # A reservation spends an earlier leg's credit. The transit account keeps the ledger balanced.
        slot = setup.slots[at][transit(chain.coordinator)]
        reserve(draft.accounts, slot, sign * max(-unbalanced, 0), sign * max(unbalanced, 0))


def net(setup: Setup, at: int, chain: PlannedTransaction, amounts: tuple[int, ...]) -> dict[int, tuple[int, int]]:
    """Return the debits and credits to reserve for each account slot."""
    legs = [
        (
            LegAmounts(
                Kind.RESERVE if leg in bounded_legs(chain, at) else setup.legs[chain][leg].kind,
                amounts[leg],
                resolved.returned if resolved else 0,
            ),
            *setup.slots_of(at, chain, leg),
        )
        for leg, resolved in ((leg, find_resolved(chain, leg)) for leg in setup.own_legs(at, chain))
    ]
    return required_reservations(legs, each=True)


def freeze(group: Group, slot: int) -> Group:
    """Freeze an account, as an operator's UPDATE_ACCOUNT would."""
    frozen = group.accounts[slot]._replace(flags=group.accounts[slot].flags | FROZEN)
    return group._replace(accounts=(*group.accounts[:slot], frozen, *group.accounts[slot + 1 :]))


def split(group: Group, epoch: int) -> Group:
    """Log the directory's next account split in a group, which opens the group's bucket."""
    return group._replace(epoch=epoch) if epoch == group.epoch + 1 else group


def due(setup: Setup, at: int, group: Group) -> list[tuple[int, StepCommand]]:
    """Return (request, command) for each reservation that this group coordinates and may expire next."""
    return [
        (request, StepCommand(Step.EXPIRE, at, logged.transaction, given_back=(one.remaining,), leg=leg))
        for request, logged in enumerate(group.states)
        if logged and logged.state is State.HELD and logged.transaction.coordinator == at
        for leg, one in zip(logged.transaction.reservation_legs, logged.reservations, strict=True)
        if one.state is State.HELD and setup.legs[logged.transaction][leg].timeout_s
        if not (
            setup.rules.locks_delay_expiry and setup.is_locked(at, group.states, setup.ids[logged.transaction][leg])
        )
    ]
