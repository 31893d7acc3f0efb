"""Computes the amounts that a transaction of several legs must reserve on each account.

This is the plain Python version of `engine.core.cross_group.kernel.prepare`, which has a worked example.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from engine.core.cross_group.bounded_legs import find_bounded_legs
from engine.core.cross_group.move_legs import is_move_leg
from engine.core.cross_group.plan import LegGroups, PlannedTransaction
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import AMOUNT_ALL, Kind, to_signed
from engine.core.scheme_options import find_funding_kind

_POSTING_KINDS: Final = (Kind.POST, Kind.REVERSE)


class LegAmounts(NamedTuple):
    """The kind and amounts of one leg, without its accounts."""

    kind: int
    amount: int
    given_back: int
    """The amount that the leg returns from the reservation that it commits or releases."""


def required_reservations[AccountKey: Hashable](
    legs: Iterable[tuple[LegAmounts, AccountKey, AccountKey]], *, each: bool
) -> dict[AccountKey, tuple[int, int]]:
    """Return the debits and credits to reserve on each account. Each leg comes with its debited and credited account.

    If `each` is true, the result is the peak requirement after any leg. Otherwise it is the net requirement after the
    last leg. A COMMIT needs nothing new, because its reservation already covers it. Sums on transit accounts may exceed
    2^127, and then wrap as they do in the kernel.
    """
    net_debits, net_credits, required_amounts = (
        dict[AccountKey, int](),
        dict[AccountKey, int](),
        dict[AccountKey, tuple[int, int]](),
    )

    def record_peak(accounts: Iterable[AccountKey]) -> None:
        for account in accounts:
            debits, credits = required_amounts.get(account, (0, 0))
            required_amounts[account] = (
                max(debits, to_signed(net_debits[account])),
                max(credits, to_signed(net_credits[account])),
            )

    for (kind, amount, given_back), debited_account, credited_account in legs:
        if amount == AMOUNT_ALL or (kind == Kind.RELEASE and not each):
            continue
        for account in (debited_account, credited_account):
            net_debits.setdefault(account, 0)
            net_credits.setdefault(account, 0)
        if kind in (*_POSTING_KINDS, Kind.RESERVE, Kind.ADJUST):
            net_debits[debited_account] += amount
            net_credits[credited_account] += amount
        if kind in (*_POSTING_KINDS, Kind.COMMIT):
            net_debits[credited_account] -= amount
            net_credits[debited_account] -= amount
        if each:
            net_debits[debited_account] -= given_back
            net_credits[credited_account] -= given_back
            record_peak((debited_account, credited_account))
    if not each:
        record_peak(net_debits)
    return required_amounts


def find_usable_returns(legs: Sequence[tuple[Event, LegGroups]]) -> set[tuple[int, int]]:
    """Return the index of each commit or release whose returned amount a later leg can use, with that leg's group."""
    usable_returns, spent_later = set[tuple[int, int]](), set[tuple[int, tuple[bytes, int]]]()
    for index, (event, side) in reversed(list(enumerate(legs))):
        ends = [(event.debit, side.debit), (event.credit, side.credit)]
        if event.kind in (Kind.COMMIT, Kind.RELEASE):
            usable_returns.update((index, group) for _, (_, group) in spent_later.intersection(enumerate(ends)))
        else:
            spent_later.update(enumerate(ends[::-1] if event.kind == Kind.REVERSE else ends))
    return usable_returns


class GroupLeg(NamedTuple):
    """A leg as one group books it, with a transit account in place of an account in another group."""

    kind: int
    ledger: int
    amount: int
    debited: bytes | int
    """The debited account's id, or the number of the other group if the transit account is debited."""
    credited: bytes | int
    given_back: int = 0
    """The amount that the leg returns from the reservation that it commits or releases."""
    is_bounded: bool = False
    """Whether `amount` is only an upper bound (`engine.core.cross_group.bounded_legs`)."""


def legs_in_group(
    transaction: PlannedTransaction, amounts: tuple[int, ...], group: int, given_back: tuple[int, ...] = ()
) -> Iterator[GroupLeg]:
    """Yield the legs of a transaction that run in `group`, as that group books them.

    `given_back` holds the amount that each leg returns from a reservation, and is empty if nothing is returned. A move
    leg is yielded with its split account, because the bucket's head reserves for it.
    """
    returned_amounts = given_back or (0,) * transaction.leg_count
    events, sides = list(unpack(transaction.rows)), transaction.plan.sides
    bounded_legs = find_bounded_legs(events, sides, group)
    for leg, (event, side, amount) in enumerate(zip(events, sides, amounts, strict=True)):
        if group in side:
            is_move = bool(transaction.plan.resolved) and is_move_leg(event.debit, event.credit)
            debit, credit = (event.reference,) * 2 if is_move else (event.debit, event.credit)
            debited_account = debit if side.debit == group else side.debit
            credited_account = credit if side.credit == group else side.credit
            if event.kind == Kind.REVERSE:
                debited_account, credited_account = credited_account, debited_account
            is_bounded = leg in bounded_legs
            returned_amount = 0 if is_bounded else returned_amounts[leg]
            yield GroupLeg(
                find_funding_kind(event),
                event.ledger,
                amount,
                debited_account,
                credited_account,
                returned_amount,
                is_bounded,
            )


def prepared_by_account(legs: Iterable[GroupLeg], *, each: bool) -> dict[tuple[int, bytes | int], tuple[int, int]]:
    """Return the debits and credits that a group reserves when it prepares these legs, by ledger and account."""
    leg_effects = (
        (
            LegAmounts(Kind.RESERVE if leg.is_bounded else leg.kind, leg.amount, leg.given_back),
            (leg.ledger, leg.debited),
            (leg.ledger, leg.credited),
        )
        for leg in legs
    )
    return required_reservations(leg_effects, each=each)


def prepared_by_ledger(legs: Iterable[GroupLeg], *, each: bool) -> dict[int, int]:
    """Return, per ledger, the amount that a group reserves when it prepares these legs. Debits and credits are equal.

    If the accounts need unequal debit and credit totals, a transit account reserves the difference. See
    `required_reservations` for `each`.
    """
    debits, credits = defaultdict[int, int](int), defaultdict[int, int](int)
    for (ledger, _), (required_debits, required_credits) in prepared_by_account(legs, each=each).items():
        debits[ledger] += required_debits
        credits[ledger] += required_credits
    return {ledger: debits[ledger] + max(to_signed(credits[ledger] - debits[ledger]), 0) for ledger in debits}
