"""Chooses the next steps of a cross-group transaction from the states that the groups have reported.

Routers and recovery workers share these pure functions, and `batched_transactions` derives its table from them. A
driver keeps the latest state that each group reported for the transaction's id. It sends the commands from
`next_steps`, stores the states in the responses, and repeats until nothing changes. A stored state can be out of date
but was once true, and groups ignore steps that no longer fit. Any number of drivers can therefore work on one
transaction at once.

Each rule below comes with the race that it prevents. The names in parentheses are switches of the model in
`tests/model`, where `test_a_planted_fault_is_found` turns the rule off. "Different rows" means that callers used one id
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
   split waits for groups that have prepared the first plan and ignore the second.
10. Only the recovery worker of a prepared participant aborts at the deadline, and only while another participant has
    not prepared (`aborts_by_holders_only`, `deadline_aborts`). Otherwise a router that times out aborts a valid payment
    just before another router decides it. With two groups there is no other participant, so the worker always proceeds
    to DECIDE.
11. A recovery worker eventually aborts a transaction for which a split account's bucket stays underfunded. Only routers
    fund buckets, so after a router's crash the prepared money would otherwise stay reserved.
12. Respond POSTED only after the money has arrived in every credited group, including money returned from a
    reservation, and after all groups have opened or ended the reservations concerned (`posted_told_after_credits`,
    `holds_marked`). Otherwise the caller sees POSTED, spends the 30 at once, and is refused because COMMIT is still in
    transit.
13. If several plans of the same rows each wait for a coordinator that has another of them on record, report a refusal
    (`standoffs_refused`). For example, plan A is prepared at plan B's coordinator, and plan B at plan A's. Neither can
    ever be decided, so callers would otherwise retry without end. Every driver finds the same cycle and reports the
    same refusal.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from engine.core.cross_group.plan import Chain, differences
from engine.core.cross_group.states import REFUSALS, ChainState, Order, State, Step, took_effect
from engine.core.outcomes import Outcome, is_conflict, ranks

_RANKS: Final = ranks().tolist()
_UNDECIDED: Final = (State.RESERVED, State.REFUSED)
"""States in which a participant does not know the coordinator's decision."""


class Facts(NamedTuple):
    """Identifies the driver and says which of its timeouts have passed."""

    holder: int | None = None
    """The recovery worker's own group, whose state must be among the known states; None for a router."""
    overdue: bool = False
    """Whether the worker's group has a prepared amount, or a caller's reservation, that is past its deadline."""
    short: bool = False
    """Whether another group has reported an underfunded bucket for so long that no router is still funding it."""


ROUTER: Final = Facts()


def next_steps(own: Chain, states: Mapping[int, ChainState], facts: Facts = ROUTER) -> tuple[Order, ...]:
    """Return the commands to send next, in order. The result is empty if the driver must wait or has finished.

    `own` is the transaction as the driver planned it, or as the worker's group has it on record. `states` maps each
    group to its latest known state for the transaction's id, even if that state has another plan or different rows.
    Groups without a known state are left out.
    """
    return tuple(command for transaction in _to_drive(own, states) for command in _drive(transaction, states, facts))


def _to_drive(own: Chain, states: Mapping[int, ChainState]) -> list[Chain]:
    """Return every plan on record for this id, plus `own` unless a plan with the same rows is on record.

    A transaction that has this id only in a later leg is left to its own drivers, because `states` does not describe
    it.
    """
    transactions = {states[group].chain.digest: states[group].chain for group in sorted(states)}
    on_record = [transaction for transaction in transactions.values() if transaction.chain_id == own.chain_id]
    return on_record if any(transaction.rows == own.rows for transaction in on_record) else [*on_record, own]


def _drive(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> list[Order]:
    decided = states.get(chain.decider)
    if decided is None:
        return _before_decision(chain, states, facts)
    participant_states = [(group, states.get(group)) for group in chain.others]
    if decided.chain.digest != chain.digest:
        return [
            _after_other_plan(chain, decided, group) for group, logged in participant_states if _reserves(logged, chain)
        ]
    if decided.state in REFUSALS:
        return [
            command for group, logged in participant_states for command in _after_refusal(chain, decided, group, logged)
        ]
    return [
        command for group, logged in participant_states for command in _after_decision(chain, decided, group, logged)
    ]


def _reserves(logged: ChainState | None, chain: Chain) -> bool:
    return logged is not None and logged.state is State.RESERVED and logged.chain.digest == chain.digest


def _after_other_plan(chain: Chain, decided: ChainState, group: int) -> Order:
    """Return the command for a participant that has prepared a different plan than the coordinator decided.

    The command is normally RELEASE. The exception is a posted plan with the same rows and coordinator that includes
    this participant. A coordinator decides only what every participant has prepared, so the two plans are the same
    transaction. They differ because accounts moved to a new group, which the coordinator already knows and this
    participant does not (see `engine.core.reshard_history`).
    """
    has_same_rows = decided.chain.rows == chain.rows and decided.chain.decider == chain.decider
    if has_same_rows and took_effect(decided) and group in decided.chain.others:
        step = Step.HOLD if chain.holds else Step.COMMIT
        return Order(step, group, chain, decided.amounts, decided.given_back)
    return Order(Step.RELEASE, group, chain)


def _after_refusal(chain: Chain, decided: ChainState, group: int, logged: ChainState | None) -> list[Order]:
    if logged is None:
        return [Order(Step.ABORT, group, chain, reason=decided.reason, leg=decided.leg)]
    return [Order(Step.RELEASE, group, chain)] if _reserves(logged, chain) else []


def _before_decision(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> list[Order]:
    participant_states = [states[group] for group in chain.others if group in states]
    same_plan = [logged for logged in participant_states if logged.chain.digest == chain.digest]
    prepared = [logged for logged in same_plan if logged.state is State.RESERVED]
    conflicting = next((logged for logged in participant_states if logged.chain.rows != chain.rows), None)
    if conflicting is not None:
        return [] if _may_be_decided(chain.chain_id, states) else [_conflict(chain, conflicting)]
    refused = [logged for logged in same_plan if logged.state is State.REFUSED]
    if prepared:  # A group that refused another plan of the same rows will never prepare this plan.
        refused += [
            logged for logged in participant_states if logged.state in REFUSALS and logged.chain.digest != chain.digest
        ]
    if refused:
        failed_leg, reason = first_refusal((logged.leg, logged.reason) for logged in refused)
        return [_abort(chain, reason, failed_leg)]
    can_decide = len(prepared) == len(chain.others)
    # A bucket that stays underfunded means that the router has crashed or given up.
    gives_up = facts.short or (facts.overdue and not can_decide)
    if gives_up and facts.holder in chain.others and _reserves(states.get(facts.holder), chain):
        # With two groups the deadline never causes this abort, because the worker's group is the only participant.
        return [_abort(chain, Outcome.CHAIN_ABORTED, 0)]
    if can_decide:
        return [_decide(chain, prepared)]
    if len(prepared) < len(participant_states):
        return [_ask(chain)] if _decider_knows_more(chain, states, facts) else []
    groups_to_prepare = chain.others if same_plan else chain.first
    return [Order(Step.RESERVE, group, chain) for group in groups_to_prepare if group not in states]


def _may_be_decided(chain_id: bytes, states: Mapping[int, ChainState]) -> bool:
    """Return whether a transaction on record under this id can still be decided by its coordinator.

    That is the case if none of its groups is known to have a different transaction. Conflicting transactions wait for
    it, because their ABORT could otherwise reach its coordinator first.
    """
    waiting = [
        logged.chain for logged in states.values() if logged.state in _UNDECIDED and logged.chain.chain_id == chain_id
    ]
    return any(
        transaction.decider not in states
        and all(states[group].chain.digest == transaction.digest for group in transaction.others if group in states)
        for transaction in waiting
    )


def _conflict(chain: Chain, taken: ChainState) -> Order:
    """Return the ABORT that refuses a transaction because a different transfer has taken one of its ids."""
    conflicts = enumerate(differences(chain, taken.chain))
    leg, reason = next(pair for pair in conflicts if pair[1] is not Outcome.CHAIN_FAILED)
    return _abort(chain, reason, leg)


def first_refusal(refusals: Iterable[tuple[int, int]]) -> tuple[int, int]:
    """Return the refusal that a single group would have found first. Each refusal is a pair (leg, `Outcome`)."""
    return min(refusals, key=lambda refusal: (refusal[0], _RANKS[refusal[1]]))


def _decider_knows_more(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> bool:
    """Return whether to query the coordinator after a participant was found to be finished or to have another plan.

    A recovery worker whose group only has a caller's reservation that is not yet due has no reason to query.
    """
    return facts.holder is None or facts.overdue or _reserves(states.get(facts.holder), chain)


def _decide(chain: Chain, reserved: list[ChainState]) -> Order:
    amounts = tuple(map(min, zip(*(logged.amounts for logged in reserved), strict=True)))
    counted_on = [logged.given_back for logged in reserved if logged.given_back]
    return Order(Step.DECIDE, chain.decider, chain, amounts, tuple(map(max, zip(*counted_on, strict=True))))


def _abort(chain: Chain, reason: int, leg: int) -> Order:
    return Order(Step.ABORT, chain.decider, chain, reason=reason, leg=leg)


def _ask(chain: Chain) -> Order:
    return Order(Step.ASK, chain.decider, chain)


def _after_decision(chain: Chain, decided: ChainState, group: int, logged: ChainState | None) -> list[Order]:
    """Return the commands that bring one participant up to date: first the decision, then any expired reservations."""
    if logged is None or _reserves(logged, chain):
        step = Step.HOLD if chain.holds else Step.COMMIT
        return [Order(step, group, chain, decided.amounts, decided.given_back)]
    if logged.state is not State.HELD or logged.chain.digest != chain.digest:
        return []
    return [
        Order(Step.EXPIRE, group, chain, given_back=(ended.expired,), leg=leg)
        for leg, ended, reservation in zip(chain.holds, decided.holds, logged.holds, strict=True)
        if ended.state is State.EXPIRED and reservation.state is State.HELD
    ]


def answer(own: Chain, states: Mapping[int, ChainState]) -> ChainState | None:
    """Return the state to report to the caller, or None if the caller must still wait.

    `leg_outcomes` converts the state into one outcome per leg. A plan that took effect wins, even if another attempt
    was refused elsewhere because it did not find the original transfer.
    """
    transactions = _to_drive(own, states)
    posted = [
        transaction for transaction in transactions if transaction.rows == own.rows and _is_posted(transaction, states)
    ]
    for transaction in posted or transactions:
        decided = states.get(transaction.decider)
        if decided is not None and transaction.rows == own.rows:
            result = _answer_to(transaction, decided, states)
            if result is not None:
                return result
    return _answer_to_standoff(own, states)


def _is_posted(chain: Chain, states: Mapping[int, ChainState]) -> bool:
    decided = states.get(chain.decider)
    return decided is not None and decided.chain.digest == chain.digest and took_effect(decided)


def _answer_to_standoff(own: Chain, states: Mapping[int, ChainState]) -> ChainState | None:
    """Return a refusal if the plans on record block each other permanently, and otherwise None.

    Each plan points to the plan that its coordinator has on record. A state never changes its plan, so plans of the
    same rows that form a cycle can never be decided. Every driver reaches the same cycle, whichever plan it starts
    from. The reason is that of a group in the cycle that refused, or else CHAIN_ABORTED.
    """
    cycle: list[ChainState] = []
    transaction = next((candidate for candidate in _to_drive(own, states) if candidate.rows == own.rows), own)
    while (logged := states.get(transaction.decider)) is not None and logged not in cycle:
        if logged.chain.rows != own.rows or logged.chain.decider == transaction.decider:
            return None  # The state is another transfer's, or this coordinator can decide its own plan.
        cycle.append(logged)
        transaction = logged.chain
    if logged is None:
        return None
    coordinators = {member.chain.decider for member in cycle[cycle.index(logged) :]}
    final = [states[group] for group in sorted(coordinators)]
    aborted = final[0]._replace(state=State.TOMBSTONE, reason=Outcome.CHAIN_ABORTED, leg=0)
    return next((candidate for candidate in final if candidate.state is State.REFUSED), aborted)


def _answer_to(chain: Chain, decided: ChainState, states: Mapping[int, ChainState]) -> ChainState | None:
    if decided.chain.digest != chain.digest:
        return _owner(chain, decided, states) if decided.chain.rows != chain.rows else None
    if decided.state in REFUSALS:
        participant_states = [states.get(group) for group in chain.others]
        if None in participant_states:
            return None
        taken_by = (logged for logged in participant_states if logged and logged.chain.rows != chain.rows)
        return next(taken_by, decided)
    applied_groups = {group for group in chain.others if _obeys(states.get(group), chain)}
    required_groups = set(chain.others) if chain.holds or any(decided.given_back) else chain.credited
    return decided if required_groups <= applied_groups else None


def _owner(chain: Chain, decided: ChainState, states: Mapping[int, ChainState]) -> ChainState:
    """Return the state of the transfer that owns a contested id.

    The owner is a decided transfer with different rows that was not itself refused as a conflict. If there is none, the
    others may have been refused because of `transaction`. If a participant refused `transaction` for a reason of its
    own, that refusal is then returned.
    """
    conflicting = [states[group] for group in sorted(states) if states[group].chain.rows != chain.rows]
    final = [logged for logged in conflicting if states.get(logged.chain.decider) == logged]
    owner = next((logged for logged in final if not _is_refused_for_another(logged)), None)
    if owner is not None or not _is_refused_for_another(decided):
        return owner or decided
    participant_states = (states[group] for group in chain.others if group in states)
    refused = (
        logged for logged in participant_states if logged.chain.rows == chain.rows and logged.state is State.REFUSED
    )
    return next((logged for logged in refused if not is_conflict(logged.reason)), decided)


def _is_refused_for_another(logged: ChainState) -> bool:
    return logged.state in REFUSALS and is_conflict(logged.reason)


def _obeys(logged: ChainState | None, chain: Chain) -> bool:
    return logged is not None and logged.chain.digest == chain.digest and logged.state in (State.COMMITTED, State.HELD)


def outcomes(own: Chain, logged: ChainState) -> tuple[Outcome, ...]:
    """Convert the coordinator's decision into one outcome for each leg of the caller's transaction."""
    if logged.chain.rows != own.rows:
        return differences(own, logged.chain)
    if took_effect(logged):
        return (Outcome.POSTED,) * own.legs
    reasons = [Outcome.CHAIN_FAILED] * own.legs
    reasons[logged.leg] = Outcome(logged.reason)
    return tuple(reasons)
