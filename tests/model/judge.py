"""Validates a transaction's legs in a model group, in order, each against the state that earlier legs leave."""

from dataclasses import dataclass

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import (
    REFUSED_STATES,
    LegValidation,
    ReservationState,
    State,
    Step,
    StepCommand,
    TransactionState,
    get_reservation,
    reduce_reservation,
    took_effect,
)
from engine.core.formats.records import VARIABLE_FLAGS, Flag, Kind
from engine.core.outcomes import Outcome
from tests.model.chains import ALL, Following
from tests.model.ledger import FROZEN, Account, hold, post, room_to_credit, room_to_debit
from tests.model.setup import Setup, bounded_legs, find_resolved, original_coordinator

ACCEPTED = 0
SHORT = -1
"""Marks an underfunded bucket. It is not an outcome and is not logged, because other buckets may have funds."""
LOCKED = -2
"""Marks a leg whose original is locked. It is not logged either, because the lock ends with its transaction."""
STEPS = {Kind.COMMIT: Step.COMMIT, Kind.RELEASE: Step.RELEASE}
NO_HOLD = ReservationState(State.NONE, 0)

ENDED_RESERVATION_OUTCOMES = {
    State.COMMITTED: Outcome.RESERVATION_ALREADY_COMMITTED,
    State.RELEASED: Outcome.RESERVATION_ALREADY_RELEASED,
    State.EXPIRED: Outcome.RESERVATION_EXPIRED,
}
"""The outcome that refuses a commit or release of a reservation that has already ended, by the reservation's state."""


@dataclass
class Draft:
    """A mutable copy of a group's state, used while one record is applied."""

    accounts: list[Account]
    states: list[TransactionState | None]
    epoch: int


def judge(setup: Setup, at: int, draft: Draft, request: int, order: StepCommand) -> LegValidation:
    """Validate a transaction's legs, applying each accepted leg to the draft.

    The coordinator keeps the draft. A participant uses the draft only to try its own legs, and then discards it.
    """
    chain, decides = order.transaction, order.step is Step.DECIDE
    asked = tuple(leg.amount for leg in setup.legs[chain])
    secured = order.amounts if order.amounts and setup.rules.secured_amount_decided else asked
    amounts, given_back = list(secured if decides else asked), [0] * chain.leg_count
    unpaid = 0
    for leg, one in enumerate(setup.legs[chain]):
        if chain.leg_count > 1 and one.flags & VARIABLE_FLAGS:
            wanted = unpaid if one.flags & Flag.REMAINDER else one.amount
            reason, amount, back = _judge_variable_leg(setup, at, draft, request, order, leg, wanted)
            is_known = decides or (at in chain.plan.sides[leg] and leg not in bounded_legs(chain, at))
            unpaid = wanted - amount * is_known
        else:
            reason, amount, back = _judge_leg(setup, at, draft, request, chain, leg, amounts[leg])
        if reason:
            return LegValidation(reason, leg)
        amounts[leg], given_back[leg] = amount, back
        if decides or find_resolved(chain, leg):
            run_leg(setup, at, draft, chain, leg, amount, back)
        elif at in chain.plan.sides[leg]:
            _try_leg(setup, at, draft, chain, leg, amount)
    return LegValidation(0, 0, tuple(amounts), tuple(given_back) if any(given_back) else ())


def _judge_variable_leg(
    setup: Setup, at: int, draft: Draft, request: int, order: StepCommand, leg: int, wanted: int
) -> tuple[int, int, int]:
    """Validate a variable leg, and return (refusal reason, amount or bound, refusal for an amount above the bound)."""
    chain = order.transaction
    reason, amount, _ = _judge_leg(setup, at, draft, request, chain, leg, wanted)
    if order.step is Step.DECIDE and order.amounts and setup.rules.bounds_checked:
        bound_reason = order.given_back[leg] if order.given_back and setup.rules.bound_reasons_checked else 0
        if not bound_reason:
            return _judge_leg(setup, at, draft, request, chain, leg, min(wanted, order.amounts[leg]))
        return reason or bound_reason * (amount > order.amounts[leg]), amount, 0
    bound_reason = ACCEPTED
    while reason in (Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED) and leg in bounded_legs(chain, at):
        bound_reason, wanted = reason, wanted - 1
        reason, amount, _ = _judge_leg(setup, at, draft, request, chain, leg, wanted)
    return reason, amount, bound_reason


def _judge_leg(
    setup: Setup, at: int, draft: Draft, request: int, chain: PlannedTransaction, leg: int, amount: int
) -> tuple[int, int, int]:
    """Validate one leg, and return (refusal reason, amount, amount released from the reservation that it ends)."""
    one = setup.legs[chain][leg]
    if leg and _taken(setup, draft, request, setup.ids[chain][leg]):
        return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN, 0, 0
    reason, back = ACCEPTED, 0
    if resolved := find_resolved(chain, leg):
        reason, *found_amounts = _judge_follower(setup, at, draft, request, chain, leg, one.amount)
        amount, back = resolved.amount, resolved.returned
        is_checked = at == resolved.coordinator and setup.rules.resolved_amounts_checked
        if not reason and is_checked and found_amounts != [amount, back]:
            reason = Outcome.CHAIN_ABORTED
    elif one.follows:
        reason, amount, back = _judge_follower(setup, at, draft, request, chain, leg, amount)
    if not reason and at in chain.plan.sides[leg] and one.kind is not Kind.RELEASE:
        reason, amount = _judge_accounts(setup, at, draft, chain, leg, amount)
    return reason, amount, back


def _taken(setup: Setup, draft: Draft, request: int, name: str) -> bool:
    """Return whether this group has recorded the leg's id in another transaction."""
    others = (draft.states[each.request] for each in setup.by_id.get(name, ()) if each.request != request)
    return any(logged is not None and name in setup.ids[logged.transaction] for logged in others)


def _judge_accounts(
    setup: Setup, at: int, draft: Draft, chain: PlannedTransaction, leg: int, amount: int
) -> tuple[int, int]:
    one, counted = setup.legs[chain][leg], setup.rules.reservations_counted
    debit, credit = (draft.accounts[slot] for slot in setup.slots_of(at, chain, leg))
    if (debit.flags | credit.flags) & FROZEN and (one.kind is not Kind.COMMIT or setup.rules.frozen_checked):
        frozen = debit.flags & FROZEN
        return (Outcome.DEBIT_ACCOUNT_FROZEN if frozen else Outcome.CREDIT_ACCOUNT_FROZEN), 0
    if one.kind is Kind.COMMIT:
        return ACCEPTED, amount
    to_debit = room_to_debit(debit, count_reserved=counted)
    to_credit = room_to_credit(credit, count_reserved=counted)
    if one.flags & Flag.BALANCING_DEBIT:
        amount = min(amount, max(to_debit, 0))
    if one.flags & Flag.BALANCING_CREDIT:
        amount = min(amount, max(to_credit, 0))
    if amount > to_debit:
        return (SHORT if _is_bucket(setup, draft, one.debit) else Outcome.INSUFFICIENT_FUNDS), 0
    if amount > to_credit:
        return (SHORT if _is_bucket(setup, draft, one.credit) else Outcome.CREDIT_LIMIT_EXCEEDED), 0
    return ACCEPTED, amount


def _is_bucket(setup: Setup, draft: Draft, name: str) -> bool:
    return setup.rules.short_bucket_waits and draft.epoch >= setup.buckets.get(name, draft.epoch + 1)


# ---- dependent transfers ----


def _judge_follower(
    setup: Setup, at: int, draft: Draft, request: int, chain: PlannedTransaction, leg: int, amount: int
) -> tuple[int, int, int]:
    """Validate a dependent transfer. The coordinator checks amounts; participants only check the original exists."""
    original = setup.original(chain, leg)
    logged = draft.states[original.request] if original else None
    one, decides = setup.legs[chain][leg], at == original_coordinator(chain, leg)
    if not decides and at not in chain.plan.sides[leg]:
        # This group may never have seen the original transfer, so other groups check it.
        return ACCEPTED, amount, 0
    if original is None or logged is None or logged.state in REFUSED_STATES or logged.state is State.RELEASED:
        return Outcome.FOLLOWED_MISSING, 0, 0
    if setup.rules.originals_locked and setup.is_locked(at, draft.states, one.follows):
        return LOCKED, 0, 0
    if one.kind is Kind.REVERSE:
        return _judge_reversal(setup, draft, request, original, logged, amount) if decides else (ACCEPTED, amount, 0)
    followed = get_reservation(logged, original.leg)
    if followed.state is State.NONE:
        return Outcome.FOLLOWED_MISSING, 0, 0
    return _judge_hold(followed, one.kind, one.flags, amount) if decides else (ACCEPTED, amount, 0)


def _judge_hold(followed: ReservationState, kind: Kind, flags: Flag, amount: int) -> tuple[int, int, int]:
    if followed.state is not State.HELD:
        return ENDED_RESERVATION_OUTCOMES[followed.state], 0, 0
    if kind is Kind.RELEASE:
        return ACCEPTED, 0, followed.remaining
    if amount == ALL:
        amount = followed.remaining
    if amount > followed.remaining:
        return Outcome.AMOUNT_EXCEEDS_RESERVATION, 0, 0
    return ACCEPTED, amount, 0 if flags & Flag.KEEP_REST else followed.remaining - amount


def _judge_reversal(
    setup: Setup, draft: Draft, request: int, original: Following, logged: TransactionState, amount: int
) -> tuple[int, int, int]:
    if not took_effect(logged):
        return Outcome.FOLLOWED_MISSING, 0, 0
    parts = _reversed(setup, draft, request, original) if setup.rules.reversals_summed else 0
    left = logged.amounts[original.leg] - parts
    amount = left if amount == ALL else amount
    return (ACCEPTED if 0 < amount <= left else Outcome.AMOUNT_EXCEEDS_ORIGINAL), amount, 0


def _reversed(setup: Setup, draft: Draft, request: int, original: Following) -> int:
    """Return the amount of an original transfer that other requests have reversed, according to its coordinator."""
    return sum(
        logged.amounts[leg]
        for number, logged in enumerate(draft.states)
        if logged and number != request and (took_effect(logged) or logged.state is State.COMMITTED)
        for leg, one in enumerate(setup.legs[logged.transaction])
        if one.kind is Kind.REVERSE and setup.original(logged.transaction, leg) == original
    )


# ---- effects ----


def run_leg(setup: Setup, at: int, draft: Draft, chain: PlannedTransaction, leg: int, amount: int, back: int) -> None:
    """Apply a decided leg to this group's accounts and to the reservation that it commits or releases."""
    one, here = setup.legs[chain][leg], at in chain.plan.sides[leg]
    slots = setup.slots_of(at, chain, leg) if here else None
    if one.kind in STEPS and (here or at == original_coordinator(chain, leg)):
        back = _end_followed(setup, at, draft, chain, leg, amount, back)
        if slots:
            hold(draft.accounts, *slots, -(amount + back))
    if slots and one.kind is Kind.RESERVE:
        hold(draft.accounts, *slots, amount)
    elif slots and one.kind is not Kind.RELEASE:
        post(draft.accounts, *slots, amount)


def _end_followed(
    setup: Setup, at: int, draft: Draft, chain: PlannedTransaction, leg: int, amount: int, back: int
) -> int:
    one, original = setup.legs[chain][leg], setup.original(chain, leg)
    logged = draft.states[original.request] if original else None
    if original is None or logged is None:
        return back
    keeps = bool(one.flags & Flag.KEEP_REST)
    if not setup.rules.rest_by_decider and at != original_coordinator(chain, leg) and not keeps:
        back = max(get_reservation(logged, original.leg).remaining - amount, 0)
    draft.states[original.request] = reduce_reservation(
        logged, original.leg, STEPS[one.kind], moved=amount, given_back=back, keeps_rest=keeps
    )
    return back


def _try_leg(setup: Setup, at: int, draft: Draft, chain: PlannedTransaction, leg: int, amount: int) -> None:
    """Apply a leg to the draft so that later legs see its effect. A COMMIT's reservation is not validated here."""
    one, slots = setup.legs[chain][leg], setup.slots_of(at, chain, leg)
    only_reserves = one.kind is Kind.RESERVE or leg in bounded_legs(chain, at)
    if only_reserves or (one.kind is not Kind.RELEASE and not setup.rules.legs_in_order):
        hold(draft.accounts, *slots, amount)
    elif one.kind in (Kind.POST, Kind.REVERSE):
        post(draft.accounts, *slots, amount)
    elif one.kind is Kind.COMMIT and amount != ALL:
        hold(draft.accounts, *slots, -amount)
        post(draft.accounts, *slots, amount)
