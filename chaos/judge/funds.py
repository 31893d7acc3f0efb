"""Money is refused only if it was not there at some moment of the call.

For each refusal the judge reckons the least that the account can have had available between the first time that it was
asked for and the answer: credits count once they were answered, debits and holds as soon as they were sent, and holds
are given back once their end was answered. If even that was enough, the refusal was untrue.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from chaos.history import BALANCES, HOLDS, Leg, Told
from chaos.judge.facts import NEVER, Facts, Payment, Sums, moves
from chaos.judge.promises import Findings, Promise
from chaos.judge.reads import posted

SHORT: Final = "INSUFFICIENT_FUNDS"
SPENT: Final = "DEBIT_DAY_MAX_EXCEEDED"
DAY_NS: Final = 86_400 * 10**9


def judge_funds(facts: Facts, findings: Findings) -> None:
    """Judge every refusal for want of money, and what is reserved."""
    refused = [(payment, account) for payment in facts.payments for account in _short(payment)]
    sums, held, given_back = posted(facts), _held(facts, "debit"), _given_back(facts)
    for payment, account in refused:
        asked_ns, known_ns = payment.asked_ns, payment.known_ns
        least = sums[account, "credit"].certain.before(asked_ns) - sums[account, "debit"].possible.before(known_ns)
        least += given_back[account].before(asked_ns) - held[account].before(known_ns)
        needed = sum(leg.amount for leg in payment.legs if leg.debit == account)
        if least >= needed:
            words = f"{payment} was refused as {SHORT}, and {account} had at least {least} available all the time"
            findings.add(Promise.REFUSAL, words, known_ns)

    for payment in facts.payments:
        told = zip(payment.legs, payment.told or (), strict=False)
        for account in (leg.debit for leg, one in told if is_by_day_max(facts, leg, one)):
            most = sums[account, "debit"].possible.before(payment.known_ns) + held[account].before(payment.known_ns)
            most -= given_back[account].before(payment.asked_ns)
            if (
                most + sum(leg.amount for leg in payment.legs if leg.debit == account)
                <= facts.history.accounts[account].day_max
            ):
                words = f"{payment} was refused as {SPENT}, and {account} had spent no more than {most}"
                findings.add(Promise.REFUSAL, words, payment.known_ns)

    _within_day_max(facts, findings)
    _reserved(facts, held, given_back, findings)
    _stays_reserved(facts, findings)
    _reserved_for(facts, findings)


def is_by_day_max(facts: Facts, leg: Leg, told: Told) -> bool:
    """Whether a leg was refused by the limit that the run gave its account."""
    return told.outcome == SPENT and leg.kind in ("POST", "RESERVE") and facts.history.accounts[leg.debit].day_max > 0


def _within_day_max(facts: Facts, findings: Findings) -> None:
    """No more has left an account in the run's first day than may. Later ones post what earlier ones have counted."""
    booked = sorted((one for one in facts.payments if one.took_effect), key=lambda one: one.booked_ns)
    spent = Counter[str]()
    for payment in booked:
        if payment.booked_ns // DAY_NS > booked[0].booked_ns // DAY_NS:
            return
        for leg in filter(moves, payment.legs):
            spent[leg.debit] += leg.amount
            if 0 < (most := facts.history.accounts[leg.debit].day_max) < spent[leg.debit]:
                words = f"with {payment}, {spent[leg.debit]} has left {leg.debit} in a day, and {most} may"
                findings.add(Promise.LIMIT, words, payment.known_ns)


def _reserved(facts: Facts, held: dict[str, Sums], given_back: dict[str, Sums], findings: Findings) -> None:
    """Nothing stays reserved once the holds on an account have ended."""
    for call in facts.reads(BALANCES):
        answered_ns = call.answered_ns or 0
        for name, told in zip(call.names, call.told, strict=True):
            most = held[name].before(answered_ns) - given_back[name].before(call.asked_ns)
            if told.debits_reserved > most and name not in facts.spread:
                words = f"{name} had {told.debits_reserved} reserved, and its holds were no more than {most}"
                findings.add(Promise.HOLD, words, answered_ns)


def _stays_reserved(facts: Facts, findings: Findings) -> None:
    """What was committed of a hold later on was reserved until then: nobody else can have been offered it."""
    began: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    ended: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for id, followers in facts.followers.items():
        hold = facts.effective(id)
        for payment, leg in followers:
            if hold is not None and payment.took_effect and leg.kind == "COMMIT":
                began[leg.debit].append((hold.known_ns, leg.amount))
                ended[leg.debit].append((payment.asked_ns, leg.amount))
    sums = {name: (Sums(began[name]), Sums(ended[name])) for name in began}
    for call in facts.reads(BALANCES):
        answered_ns = call.answered_ns or 0
        for name, told in zip(call.names, call.told, strict=True):
            since, until = sums[name]
            least = since.before(call.asked_ns) - until.before(answered_ns + 1)
            if told.debits_reserved < least and name not in facts.spread:
                words = f"{name} had {told.debits_reserved} reserved, and {least} of its holds was committed later"
                findings.add(Promise.HOLD, words, answered_ns)


def _reserved_for(facts: Facts, findings: Findings) -> None:
    """No account is to get more by holds than was ever asked for. Its group may hear late that they have ended."""
    held = _held(facts, "credit")
    for call in facts.reads(BALANCES):
        answered_ns = call.answered_ns or 0
        for name, told in zip(call.names, call.told, strict=True):
            most = held[name].before(answered_ns)
            if not 0 <= told.credits_reserved <= most and name not in facts.spread:
                words = f"{name} had {told.credits_reserved} reserved for it, and all holds for it were {most}"
                findings.add(Promise.SUMS, words, answered_ns)


def _short(payment: Payment) -> Iterator[str]:
    for leg, told in zip(payment.legs, payment.told or (), strict=False):
        if told.outcome == SHORT:
            yield leg.debit


def _held(facts: Facts, side: str) -> dict[str, Sums]:
    """By account on that side of holds: what may have been reserved, from when it was sent."""
    found: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for payment in facts.payments:
        for leg in payment.legs:
            if leg.kind == "RESERVE" and payment.may_have:
                found[getattr(leg, side)].append((payment.asked_ns, leg.amount))
    return {name: Sums(holds) for name, holds in found.items()}


def _given_back(facts: Facts) -> dict[str, Sums]:
    """By account: holds that have ended for certain, from when anybody knew."""
    ended: dict[str, int] = {}
    for call in facts.reads(HOLDS):
        for id, state in zip(call.names, call.told, strict=True):
            if state.state not in ("OPEN", "NONE"):
                ended[id] = min(ended.get(id, NEVER), call.answered_ns or NEVER)
    for id, followers in facts.followers.items():
        for payment, leg in followers:
            if payment.took_effect and not leg.keep_rest:
                ended[id] = min(ended.get(id, NEVER), payment.known_ns)
    found: dict[str, list[tuple[int, int]]] = {name: [] for name in facts.history.accounts}
    for id, since_ns in ended.items():
        hold = facts.leg(id)
        if hold is not None:
            found[hold.debit].append((since_ns, hold.amount))
    return {name: Sums(holds) for name, holds in found.items()}
