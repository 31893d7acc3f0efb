"""The one driver of cross-group transactions, of routers and recovery workers: known states in, next steps out.

docs/concepts/groups.md outlines the protocol.

Pure functions of one chain (for batches: `engine.core.cross_group.batched_transactions`). Whoever drives keeps, per
group,
the latest state that the group answered for the chain's id, sends what `next_steps` returns, puts the answered states
in their place, and goes on until it returns nothing new. States only ever grow older, never false, so any number of
routers and recovery workers may drive one chain at once, from what each of them happens to know: what is late or
repeated meets a state that ignores it.

The rules, each a switch of the model in `tests/model`:

* decide only what every other group has reserved under the same plan, for the amounts that they secured, and only if
  what they count on that it frees of holds is still there;
* what follows an original is reserved first where an attempt that does not know the original would be refused;
* the refusal that one group would come to first is carried to the coordinator, which makes it its own or has a state;
* of two bodies under one id, the one that a group has on record is decided first, and the other refused for it;
* a transfer that another body was refused for hears why a group has refused it itself;
* a refused chain burns its ids in every group that it touches, before its caller is told;
* a plan that needs a group which has refused another plan of the same body is refused for the same reason;
* the coordinator's decision is obeyed as it is: a reservation under another plan, or for another body, is released;
* a plan on record is driven rather than one's own of the same body;
* only a recovery worker whose own log holds the reservation aborts by deadline, and only while another group's is
  missing: with two groups there is no other, and forward always ends it;
* what a bucket of a split account stays short for, a recovery worker aborts in the end; routers bring money, or prove
  that there is none;
* a caller is told a refusal from the coordinator's decision alone, and POSTED once the money has arrived wherever it
  goes, be it moved or given back from a hold, and once the holds that it ends have ended everywhere;
* where each of several plans of one body waits for a coordinator that has another of them on record, none can be
  decided any more: that, too, is a refusal, and the same for everybody who asks.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from engine.core.cross_group.plan import Chain, differences
from engine.core.cross_group.states import REFUSALS, ChainState, Order, State, Step, took_effect
from engine.core.outcomes import Outcome, is_conflict, ranks

_RANKS: Final = ranks().tolist()
_UNDECIDED: Final = (State.RESERVED, State.REFUSED)
"""States in which a group does not know what the coordinator decided."""


class Facts(NamedTuple):
    """Who drives, and what its clock says."""

    holder: int | None = None
    """A recovery worker's own group, whose state for the chain is among the known ones; None for a router."""
    overdue: bool = False
    """The recovery worker's leader finds its group's reservation, or a hold of it, past its deadline."""
    short: bool = False
    """For long another group has answered that its bucket of a split account is short: nobody brings money any more."""


ROUTER: Final = Facts()


def next_steps(own: Chain, states: Mapping[int, ChainState], facts: Facts = ROUTER) -> tuple[Order, ...]:
    """Return what to send next, in order; nothing while there is only to wait, or when all is done.

    own: the chain as its driver laid it out, or as its own group has it on record. states: by group, its latest known
    state for the chain's id, whatever plan or body that names; groups that have not answered, or have no state, are
    left out.
    """
    return tuple(order for chain in _to_drive(own, states) for order in _drive(chain, states, facts))


def _to_drive(own: Chain, states: Mapping[int, ChainState]) -> list[Chain]:
    """Every plan on record for this id, and the own one unless another plan of its body is.

    A chain that merely has this id among its legs is for its own drivers: these states are not the groups' states for
    it.
    """
    chains = {states[group].chain.digest: states[group].chain for group in sorted(states)}
    found = [chain for chain in chains.values() if chain.chain_id == own.chain_id]
    return found if any(chain.rows == own.rows for chain in found) else [*found, own]


def _drive(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> list[Order]:
    decided = states.get(chain.decider)
    if decided is None:
        return _before_decision(chain, states, facts)
    others = [(group, states.get(group)) for group in chain.others]
    if decided.chain.digest != chain.digest:
        return [_after_other_plan(chain, decided, group) for group, logged in others if _reserves(logged, chain)]
    if decided.state in REFUSALS:
        return [order for group, logged in others for order in _after_refusal(chain, decided, group, logged)]
    return [order for group, logged in others for order in _after_decision(chain, decided, group, logged)]


def _reserves(logged: ChainState | None, chain: Chain) -> bool:
    return logged is not None and logged.state is State.RESERVED and logged.chain.digest == chain.digest


def _after_other_plan(chain: Chain, decided: ChainState, group: int) -> Order:
    """Release a reservation that its coordinator did not count; unless it must have.

    A coordinator decides a plan once each group in it has reserved just that. If it has decided another plan than the
    one that is reserved here, and this group is in that too, both are one: accounts have moved to a new group since,
    where the coordinator looks for them by now, and this group does not yet (`engine.core.reshard_history`).
    """
    is_same_body = decided.chain.rows == chain.rows and decided.chain.decider == chain.decider
    if is_same_body and took_effect(decided) and group in decided.chain.others:
        step = Step.HOLD if chain.holds else Step.COMMIT
        return Order(step, group, chain, decided.amounts, decided.given_back)
    return Order(Step.RELEASE, group, chain)


def _after_refusal(chain: Chain, decided: ChainState, group: int, logged: ChainState | None) -> list[Order]:
    if logged is None:
        return [Order(Step.ABORT, group, chain, reason=decided.reason, leg=decided.leg)]
    return [Order(Step.RELEASE, group, chain)] if _reserves(logged, chain) else []


def _before_decision(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> list[Order]:
    known = [states[group] for group in chain.others if group in states]
    mine = [logged for logged in known if logged.chain.digest == chain.digest]
    reserved = [logged for logged in mine if logged.state is State.RESERVED]
    taken = next((logged for logged in known if logged.chain.rows != chain.rows), None)
    if taken is not None:
        return [] if _may_be_decided(chain.chain_id, states) else [_conflict(chain, taken)]
    refused = [logged for logged in mine if logged.state is State.REFUSED]
    if reserved:  # and a group that has refused another plan of this body will never reserve this one
        refused += [logged for logged in known if logged.state in REFUSALS and logged.chain.digest != chain.digest]
    if refused:
        failed, why = first_refusal((logged.leg, logged.reason) for logged in refused)
        return [_abort(chain, why, failed)]
    can_decide = len(reserved) == len(chain.others)
    gives_up = facts.short or (facts.overdue and not can_decide)  # short: its router is gone, or has given up
    if gives_up and facts.holder in chain.others and _reserves(states.get(facts.holder), chain):
        return [_abort(chain, Outcome.CHAIN_ABORTED, 0)]  # overdue: never with two groups, the holder being all others
    if can_decide:
        return [_decide(chain, reserved)]
    if len(reserved) < len(known):
        return [_ask(chain)] if _decider_knows_more(chain, states, facts) else []
    asked = chain.others if mine else chain.first
    return [Order(Step.RESERVE, group, chain) for group in asked if group not in states]


def _may_be_decided(chain_id: bytes, states: Mapping[int, ChainState]) -> bool:
    """Whether some chain on record under this id is on its way to its coordinator: no group that it touches is known to
    have another one. All others wait for it: what they tell its coordinator might come first."""
    waiting = [
        logged.chain for logged in states.values() if logged.state in _UNDECIDED and logged.chain.chain_id == chain_id
    ]
    return any(
        chain.decider not in states
        and all(states[group].chain.digest == chain.digest for group in chain.others if group in states)
        for chain in waiting
    )


def _conflict(chain: Chain, taken: ChainState) -> Order:
    """Let the coordinator refuse it, as another body has taken an id of it."""
    conflicts = enumerate(differences(chain, taken.chain))
    leg, reason = next(both for both in conflicts if both[1] is not Outcome.CHAIN_FAILED)
    return _abort(chain, reason, leg)


def first_refusal(refusals: Iterable[tuple[int, int]]) -> tuple[int, int]:
    """Return of some refusals, each (leg, `Outcome`), the one that a single group would come to first."""
    return min(refusals, key=lambda one: (one[0], _RANKS[one[1]]))


def _decider_knows_more(chain: Chain, states: Mapping[int, ChainState], facts: Facts) -> bool:
    """Somebody has obeyed the coordinator, or serves another plan: its state says how it ended.

    A recovery worker with nothing but a hold that is not due has nothing to ask.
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
    """Tell one group what was decided, and then how the holds ended that met their deadline."""
    if logged is None or _reserves(logged, chain):
        step = Step.HOLD if chain.holds else Step.COMMIT
        return [Order(step, group, chain, decided.amounts, decided.given_back)]
    if logged.state is not State.HELD or logged.chain.digest != chain.digest:
        return []
    return [
        Order(Step.EXPIRE, group, chain, given_back=(ended.expired,), leg=leg)
        for leg, ended, hold in zip(chain.holds, decided.holds, logged.holds, strict=True)
        if ended.state is State.EXPIRED and hold.state is State.HELD
    ]


def answer(own: Chain, states: Mapping[int, ChainState]) -> ChainState | None:
    """Return the coordinator's decision once the caller may be told it, and None before; `outcomes` spells it out by
    leg. A plan that took effect is the answer, though an attempt that missed what it follows was refused elsewhere."""
    chains = _to_drive(own, states)
    posted = [chain for chain in chains if chain.rows == own.rows and _is_posted(chain, states)]
    for chain in posted or chains:
        decided = states.get(chain.decider)
        if decided is not None and chain.rows == own.rows:
            found = _answer_to(chain, decided, states)
            if found is not None:
                return found
    return _answer_to_standoff(own, states)


def _is_posted(chain: Chain, states: Mapping[int, ChainState]) -> bool:
    decided = states.get(chain.decider)
    return decided is not None and decided.chain.digest == chain.digest and took_effect(decided)


def _answer_to_standoff(own: Chain, states: Mapping[int, ChainState]) -> ChainState | None:
    """Refuse what no coordinator can decide any more, for the reason of a group that refused it, if one did.

    A plan leads to the one that its coordinator has on record. States keep their plans for ever, so plans of one body
    that lead around in a circle stay undecided; whoever asks, by whichever plan, comes to the same circle.
    """
    circle: list[ChainState] = []
    chain = next((one for one in _to_drive(own, states) if one.rows == own.rows), own)
    while (logged := states.get(chain.decider)) is not None and logged not in circle:
        if logged.chain.rows != own.rows or logged.chain.decider == chain.decider:
            return None  # it is another transfer's, or that coordinator can decide, or has decided, what it has
        circle.append(logged)
        chain = logged.chain
    if logged is None:
        return None
    deciders = {one.chain.decider for one in circle[circle.index(logged) :]}
    final = [states[group] for group in sorted(deciders)]
    aborted = final[0]._replace(state=State.TOMBSTONE, reason=Outcome.CHAIN_ABORTED, leg=0)
    return next((one for one in final if one.state is State.REFUSED), aborted)


def _answer_to(chain: Chain, decided: ChainState, states: Mapping[int, ChainState]) -> ChainState | None:
    if decided.chain.digest != chain.digest:
        return _owner(chain, decided, states) if decided.chain.rows != chain.rows else None
    if decided.state in REFUSALS:
        others = [states.get(group) for group in chain.others]
        if None in others:
            return None
        taken_by = (logged for logged in others if logged and logged.chain.rows != chain.rows)
        return next(taken_by, decided)
    obeyed = {group for group in chain.others if _obeys(states.get(group), chain)}
    needed = set(chain.others) if chain.holds or any(decided.given_back) else chain.credited
    return decided if needed <= obeyed else None


def _owner(chain: Chain, decided: ChainState, states: Mapping[int, ChainState]) -> ChainState:
    """Return whose the id of `chain` is: of the other bodies on record, one that was not itself refused for another.

    If all were, it may be `chain` that they were refused for: then it came first where a group has refused it for a
    reason of its own, and hears that.
    """
    others = [states[group] for group in sorted(states) if states[group].chain.rows != chain.rows]
    final = [logged for logged in others if states.get(logged.chain.decider) == logged]
    owner = next((logged for logged in final if not _is_refused_for_another(logged)), None)
    if owner is not None or not _is_refused_for_another(decided):
        return owner or decided
    own = (states[group] for group in chain.others if group in states)
    refused = (logged for logged in own if logged.chain.rows == chain.rows and logged.state is State.REFUSED)
    return next((logged for logged in refused if not is_conflict(logged.reason)), decided)


def _is_refused_for_another(logged: ChainState) -> bool:
    return logged.state in REFUSALS and is_conflict(logged.reason)


def _obeys(logged: ChainState | None, chain: Chain) -> bool:
    return logged is not None and logged.chain.digest == chain.digest and logged.state in (State.COMMITTED, State.HELD)


def outcomes(own: Chain, logged: ChainState) -> tuple[Outcome, ...]:
    """Spell the coordinator's decision out: one outcome for each leg of the caller's chain."""
    if logged.chain.rows != own.rows:
        return differences(own, logged.chain)
    if took_effect(logged):
        return (Outcome.POSTED,) * own.legs
    reasons = [Outcome.CHAIN_FAILED] * own.legs
    reasons[logged.leg] = Outcome(logged.reason)
    return tuple(reasons)
