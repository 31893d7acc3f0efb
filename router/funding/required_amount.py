"""Computes the amount that a transfer or chain requires in an underfunded bucket.

The functions are pure. Their inputs are the rows and the remaining amounts of the reservations, original transfers and
accounts that determine how much the rows move.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from engine.core.cross_group.plan import LegGroups as GroupsOfLeg
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.outcomes import Outcome
from engine.core.records import AMOUNT_ALL, RECORD_BYTES, Flag, Kind, Words, extract_flags, extract_kinds
from engine.core.split.pools import AccountSide
from router.funding.funds import Want

BALANCES: Final = {
    AccountSide.DEBIT: Flag.BALANCING_DEBIT,
    AccountSide.CREDIT: Flag.BALANCING_CREDIT,
}
_ANY_BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
_SPENDS: Final = frozenset({Kind.POST, Kind.RESERVE, Kind.REVERSE})
_ENDS_HOLD: Final = frozenset({Kind.COMMIT, Kind.RELEASE})
_BALANCING_BITS: Final = int(_ANY_BALANCING)
_CREDIT_LIMIT: Final = int(Outcome.CREDIT_LIMIT_EXCEEDED)
_REVERSE: Final = int(Kind.REVERSE)
_PAYS: Final = frozenset({Kind.POST, Kind.COMMIT, Kind.REVERSE})
_ALL_WORD: Final = AMOUNT_ALL & 0xFFFF_FFFF_FFFF_FFFF


class Leg(NamedTuple):
    """One requested transfer, with its accounts in the direction of the money.

    A REVERSE debits its row's credit account.
    """

    debit: bytes
    credit: bytes
    amount: int
    kind: Kind
    flags: int
    id: bytes = b""
    followed: bytes = b""


class Draw(NamedTuple):
    """An account together with the side of it that a leg draws on."""

    account: bytes
    side: AccountSide


Source = bytes | Draw
"""The id of a reservation, or of what can be reversed; or the side of an account that a transfer balances."""
Rests = Mapping[Source, int]
"""What is left of each, at least 0, minor units."""
NO_RESTS: Final[Rests] = MappingProxyType({})
ReadRemainingAmounts = Callable[[int, Sequence[Source], float], Awaitable[Rests]]
"""A function that reads from a group the remaining amounts of reservations, reversible transfers and accounts.

Its arguments are the group, the sources and the deadline. The read is linearizable, and unknown sources are omitted. It
raises `CallFailed`.
"""


def legs_of(rows: bytes, sides: Sequence[GroupsOfLeg] | None = None, group: int = 0) -> list[Leg]:
    """Read n x 128 bytes. With the groups of each leg's sides, only what runs in `group` keeps its account."""
    legs = [_leg(rows[at : at + RECORD_BYTES]) for at in range(0, len(rows), RECORD_BYTES)]
    if sides is None:
        return legs
    return [_here(leg, side, group) for leg, side in zip(legs, sides, strict=True)]


def _here(leg: Leg, side: GroupsOfLeg, group: int) -> Leg:
    debit, credit = (side.credit, side.debit) if leg.kind is Kind.REVERSE else side
    return leg._replace(debit=leg.debit if debit == group else b"", credit=leg.credit if credit == group else b"")


def draw_of(leg: Leg, reason: int) -> Draw:
    """Return what a leg was short of, by the reason that it would be refused with."""
    if reason == Outcome.CREDIT_LIMIT_EXCEEDED:
        return Draw(leg.credit, AccountSide.CREDIT)
    return Draw(leg.debit, AccountSide.DEBIT)


def sources_for(legs: Sequence[Leg], draw: Draw) -> list[Source]:
    """Return what must be looked at to know how much these legs need of an account."""
    if len(legs) == 1 and legs[0].flags & _ANY_BALANCING:
        return [one for one in balanced(legs[0]) if one != draw and one.account]
    own = {leg.id for leg in legs}
    depends = (leg for leg in legs if draw.account in (leg.debit, leg.credit) and _depends_on_rest(leg))
    return [*{leg.followed: None for leg in depends if leg.followed not in own}]


def as_secured(legs: Sequence[Leg], draw: Draw, amount: int) -> Sequence[Leg]:
    """Let a transfer over two groups that moves what its other account has ask for what that one's group secured."""
    leg = legs[0]
    other = leg.flags & _ANY_BALANCING & ~BALANCES[draw.side]
    if len(legs) > 1 or not other:
        return legs
    return [leg._replace(amount=min(leg.amount, amount), flags=leg.flags & ~other)]


def spread(chain: PlannedTransaction) -> list[bytes]:
    """Return the accounts that a chain has in several groups."""
    groups = dict[bytes, set[int]]()
    for at, side in zip(range(0, len(chain.rows), RECORD_BYTES), chain.plan.sides, strict=True):
        groups.setdefault(chain.rows[at + 16 : at + 32], set()).add(side.debit)
        groups.setdefault(chain.rows[at + 32 : at + 48], set()).add(side.credit)
    return [account for account, own in groups.items() if len(own) > 1]


def secured_beside(chain: PlannedTransaction, group: int, draw: Draw, rests: Rests) -> int:
    """Return how much of an account a chain may have secured in other groups than this one."""
    parts = (legs_of(chain.rows, chain.plan.sides, other) for other in chain.participants if other != group)
    return sum(max(0, *(net for net, _ in _needed(legs, draw, rests))) for legs in parts)


def want_of(legs: Sequence[Leg], failing: int, draw: Draw, rests: Rests = NO_RESTS) -> Want:
    """Return what these legs, in order, need of an account at once so that the failing one passes, and those behind it.

    Only what is needed up to the failing leg can prove that it had to be refused; what is asked for is what all of them
    need. Where a leg moves what nobody here knows, nothing is proven. rests: of `sources_for`.
    """
    needed = list(_needed(legs, draw, rests))
    is_balancing = bool(legs[failing].flags & BALANCES[draw.side])
    knows_all = all(is_known for _, is_known in needed[: failing + 1])
    judged = zip(legs, needed[: failing + 1] if knows_all else needed, strict=False)
    amount = max((net for leg, (net, _) in judged if len(legs) == 1 or _meets_limit(leg, draw)), default=0)
    is_exact = knows_all and not is_balancing
    return Want(amount if is_exact and len(legs) > 1 else max(amount, 1), is_exact, is_balancing)


def single_wants(words: Words, reasons: Sequence[int]) -> list[tuple[Draw, Want] | None]:
    """Return what single transfers, shape (n, 16), were short of and need.

    reasons: what each would be refused with. None where `want_of` has to look closer: what balances, what follows a
    reservation, and what takes all that is left. No leg is taken apart: a full batch may be short.
    """
    kinds, flags = extract_kinds(words[:, 15]).tolist(), extract_flags(words[:, 15]).tolist()
    accounts, amounts = words[:, 2:6].tobytes(), zip(words[:, 6].tolist(), words[:, 7].tolist(), strict=True)
    draws: dict[tuple[bytes, bool], Draw] = {}
    found: list[tuple[Draw, Want] | None] = []
    for at, ((low, high), kind, flag, reason) in enumerate(zip(amounts, kinds, flags, reasons, strict=True)):
        if kind not in _SPENDS or flag & _BALANCING_BITS or (kind == _REVERSE and low & high == _ALL_WORD):
            found.append(None)
            continue
        draws_on_credit = reason == _CREDIT_LIMIT
        first = 32 * at + 16 * (draws_on_credit is not (kind == _REVERSE))
        key = (accounts[first : first + 16], draws_on_credit)
        draw = draws.get(key)
        if draw is None:
            draw = draws[key] = Draw(key[0], AccountSide.CREDIT if draws_on_credit else AccountSide.DEBIT)
        found.append((draw, Want(max(low | high << 64, 1))))
    return found


def _needed(legs: Sequence[Leg], draw: Draw, rests: Rests) -> Iterator[tuple[int, bool]]:
    """Yield, leg by leg, what is drawn so far less what was paid in so far, and whether that is known."""
    net, is_known, left = 0, True, dict(rests)
    for leg in legs:
        moved, back = _moved(leg, draw, left)
        spender, payee = (leg.debit, leg.credit) if draw.side is AccountSide.DEBIT else (leg.credit, leg.debit)
        if draw.account in (spender, payee):
            is_known &= moved is not None
        if spender == draw.account:
            net += (leg.amount if moved is None else moved) if leg.kind in _SPENDS else -back
        if payee == draw.account and leg.kind in _PAYS and not leg.flags & _ANY_BALANCING:
            net -= moved or 0
        yield net, is_known


def _meets_limit(leg: Leg, draw: Draw) -> bool:
    spender = leg.debit if draw.side is AccountSide.DEBIT else leg.credit
    return spender == draw.account and leg.kind in _SPENDS and not leg.flags & Flag.FORCE


def _moved(leg: Leg, draw: Draw, left: dict[Source, int]) -> tuple[int | None, int]:
    """Return (what a leg moves or holds, what it gives back of a hold), and note what it leaves; None: nobody knows.

    What balances the drawn account asks it for all that it may take.
    """
    if leg.kind in (Kind.POST, Kind.RESERVE):
        rests = [left.get(one) for one in balanced(leg) if one != draw]
        known = [one for one in rests if one is not None]
        left[leg.id] = amount = min([leg.amount, *known])
        return (amount if len(known) == len(rests) else None), 0
    rest = left.get(leg.followed)
    if rest is None:
        return (None if _depends_on_rest(leg) else leg.amount), 0
    moved = 0 if leg.kind is Kind.RELEASE else rest if leg.amount == AMOUNT_ALL else leg.amount
    back = rest - moved if leg.kind in _ENDS_HOLD and not leg.flags & Flag.KEEP_REST else 0
    left[leg.followed] = rest - moved - back
    if leg.kind is Kind.COMMIT:
        left[leg.id] = moved
    return moved, max(back, 0)


def _depends_on_rest(leg: Leg) -> bool:
    """Whether what a leg does to accounts depends on what is left of what it follows."""
    return leg.kind in _ENDS_HOLD or (leg.kind is Kind.REVERSE and leg.amount == AMOUNT_ALL)


def balanced(leg: Leg) -> Iterator[Draw]:
    """Yield the sides of which a leg moves no more than they have."""
    if leg.flags & Flag.BALANCING_DEBIT:
        yield Draw(leg.debit, AccountSide.DEBIT)
    if leg.flags & Flag.BALANCING_CREDIT:
        yield Draw(leg.credit, AccountSide.CREDIT)


def _leg(row: bytes) -> Leg:
    kind, debit, credit = Kind(row[122]), row[16:32], row[32:48]
    if kind is Kind.REVERSE:
        debit, credit = credit, debit
    return Leg(debit, credit, int.from_bytes(row[48:64], "little"), kind, row[123], row[:16], row[64:80])
