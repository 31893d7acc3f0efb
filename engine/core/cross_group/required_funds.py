"""What a transaction of several legs needs of each account, in plain Python (compiled: `engine.core.kernel.prepare`,
which has an example)."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from typing import Final, NamedTuple, TypeVar

from engine.core.cross_group.plan import Chain
from engine.core.record_objects import unpack
from engine.core.records import AMOUNT_ALL, Kind, signed

Place = TypeVar("Place", bound=Hashable)
_MOVES: Final = (Kind.POST, Kind.REVERSE)


class Taken(NamedTuple):
    """What one leg does to two accounts."""

    kind: int
    amount: int
    given_back: int
    """Of the hold that it follows."""


def needs(legs: Iterable[tuple[Taken, Place, Place]], *, each: bool) -> dict[Place, tuple[int, int]]:
    """Return, by account, the debits and the credits to reserve for legs, each with the account that it debits and the
    one that it credits.

    each: the most that is needed after any leg; else what is left after the last. What a COMMIT moves is reserved by
    its hold. Sums of transit accounts may pass 2^127: then they wrap, as the kernel's do.
    """
    takes, brings, most = dict[Place, int](), dict[Place, int](), dict[Place, tuple[int, int]]()

    def deepen(places: Iterable[Place]) -> None:
        for place in places:
            debits, credits = most.get(place, (0, 0))
            most[place] = max(debits, signed(takes[place])), max(credits, signed(brings[place]))

    for (kind, amount, given_back), debited, credited in legs:
        if amount == AMOUNT_ALL or (kind == Kind.RELEASE and not each):
            continue
        for place in (debited, credited):
            takes.setdefault(place, 0)
            brings.setdefault(place, 0)
        if kind in (*_MOVES, Kind.RESERVE):
            takes[debited] += amount
            brings[credited] += amount
        if kind in (*_MOVES, Kind.COMMIT):
            takes[credited] -= amount
            brings[debited] -= amount
        if each:
            takes[debited] -= given_back
            brings[credited] -= given_back
            deepen((debited, credited))
    if not each:
        deepen(takes)
    return most


class OwnLeg(NamedTuple):
    """A leg as one group books it: which accounts, the far side's being the transit account."""

    kind: int
    ledger: int
    amount: int
    debited: bytes | int
    """The account's id, or the other group."""
    credited: bytes | int
    given_back: int = 0
    """Of the hold that it follows."""


def own_legs(chain: Chain, amounts: tuple[int, ...], group: int, given_back: tuple[int, ...] = ()) -> Iterator[OwnLeg]:
    """Yield the legs of a chain that run in a group, as it books them. given_back: of holds, by leg; none: nothing."""
    back = given_back or (0,) * chain.legs
    for event, side, amount, rest in zip(unpack(chain.rows), chain.plan.sides, amounts, back, strict=True):
        if group in side:
            debited = event.debit if side.debit == group else side.debit
            credited = event.credit if side.credit == group else side.credit
            if event.kind == Kind.REVERSE:
                debited, credited = credited, debited
            yield OwnLeg(event.kind, event.ledger, amount, debited, credited, rest)


def secured_by_ledger(legs: Iterable[OwnLeg], *, each: bool) -> dict[int, int]:
    """Return what a chain's own legs reserve on either side of each ledger's book: where accounts need unequal sums, a
    transit account holds the rest. each: as for `needs`."""
    taken = (
        (Taken(leg.kind, leg.amount, leg.given_back), (leg.ledger, leg.debited), (leg.ledger, leg.credited))
        for leg in legs
    )
    debits, credits = defaultdict[int, int](int), defaultdict[int, int](int)
    for (ledger, _), (takes, brings) in needs(taken, each=each).items():
        debits[ledger] += takes
        credits[ledger] += brings
    return {ledger: debits[ledger] + max(signed(credits[ledger] - debits[ledger]), 0) for ledger in debits}
