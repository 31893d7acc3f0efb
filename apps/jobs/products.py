"""What a bank has agreed with all holders of accounts of one code, and how far it has paid them: kept in the ledger.

It is a list of notes that only grows, each the text of an account that holds no money and that nobody can post to. The
id of a note follows from its place: of two who add one at the same time, one is told so, and nothing is ever changed.
"""

import hashlib
from datetime import date
from decimal import Decimal
from typing import Final, NamedTuple

import msgspec

from apps.jobs.day_counts import TOLD
from apps.jobs.interest import Terms
from apps.matching.lines import Refused
from postingengine.ids import IdBytes, custom

BASIS_DEFAULT: Final = "ACT/365"
_NOTE: Final = b"posting-engine interest note\0"


class Agreed(msgspec.Struct, frozen=True, tag="agreed", tag_field="note"):
    """Terms that hold from a day on."""

    since: date
    percent: Decimal
    """A year."""
    basis: str
    expense: str
    """The account that pays, in hexadecimal digits; the same in all notes."""
    accrued: str
    """The account that owes what was not credited yet; likewise."""


class Asked(NamedTuple):
    """What somebody says of the interest of accounts; None: as it was."""

    percent: Decimal | None = None
    basis: str | None = None
    expense: bytes | None = None
    accrued: bytes | None = None
    since: date | None = None
    changes: bool = False
    """Whether something else than before may hold."""


class Begun(msgspec.Struct, frozen=True, tag="capitalising", tag_field="note"):
    """Interest is being credited until the end of a day."""

    day: date


class Done(msgspec.Struct, frozen=True, tag="capitalised", tag_field="note"):
    """Everybody whom it was due to was asked for it."""

    day: date


Note = Agreed | Begun | Done


class Product(NamedTuple):
    """The accounts of one code in a ledger, and all notes about them."""

    ledger: int
    code: int
    notes: tuple[Note, ...] = ()

    @property
    def agreed(self) -> list[Agreed]:
        """All that was ever agreed, ascending."""
        return [one for one in self.notes if isinstance(one, Agreed)]

    @property
    def terms(self) -> list[Terms]:
        """The same, to compute with."""
        return [Terms(one.since, one.percent, one.basis) for one in self.agreed]

    @property
    def begun(self) -> date | None:
        """Until when interest was credited last, or is being credited."""
        return max((one.day for one in self.notes if isinstance(one, Begun)), default=None)

    @property
    def is_done(self) -> bool:
        """Whether that has ended."""
        return self.begun is None or Done(self.begun) in self.notes

    @property
    def expense(self) -> bytes:
        """The account that pays."""
        return bytes.fromhex(self.agreed[0].expense)

    @property
    def accrued(self) -> bytes:
        """The account that owes."""
        return bytes.fromhex(self.agreed[0].accrued)


def newly_agreed(product: Product, asked: Asked, day: date, booked: date | None) -> Agreed | None:
    """Return what is agreed from now on by asking for the interest of a day; None if nothing changes. Raises `Refused`.

    booked: the last day whose interest is in the books.
    """
    if not product.agreed:
        if asked.percent is None or asked.expense is None or asked.accrued is None:
            raise Refused("nothing was agreed about these accounts yet: say --percent, --from and --to")
        if asked.since is not None and asked.since > day:
            raise Refused(f"--since {asked.since} is behind --day {day}")
        accounts = asked.expense.hex(), asked.accrued.hex()
        return Agreed(asked.since or day, asked.percent, asked.basis or BASIS_DEFAULT, *accounts)
    first = product.agreed[0]
    if asked.since not in (None, first.since):
        raise Refused(f"these accounts earn interest since {first.since}, which stays so: leave --since out")
    if asked.expense not in (None, product.expense) or asked.accrued not in (None, product.accrued):
        words = f"--from {IdBytes(product.expense)} --to {IdBytes(product.accrued)}"
        raise Refused(f"the interest of these accounts was agreed {words}, which stays so: leave both out")
    now = next((one for one in reversed(product.agreed) if one.since <= day), None)
    if now is None:
        raise Refused(f"these accounts earn interest since {first.since}, and not yet on {day}")
    percent = now.percent if asked.percent is None else asked.percent
    basis = asked.basis or now.basis
    if (percent, basis) == (now.percent, now.basis):
        return None
    if not asked.changes:
        words = f"these accounts earn {now.percent} % {TOLD[now.basis]} since {now.since}"
        raise Refused(f"{words}: add --change if it is {percent} % {TOLD[basis]} from {day} on")
    if booked is not None and day <= booked:
        raise Refused(f"interest is in the books until {booked}: it can change from a later day on")
    if day < (last := product.agreed[-1]).since:
        words = f"{last.percent} % {TOLD[last.basis]} was agreed from {last.since} on"
        raise Refused(f"{words}: it can change from that day on, and not before")
    return Agreed(day, percent, basis, first.expense, first.accrued)


def note_id(product: Product, place: int) -> bytes:
    """Return the id of the account that has the note at a place of the list."""
    words = f"{product.ledger}\0{product.code}\0{place}"
    return custom(hashlib.sha256(_NOTE + words.encode()).digest())


def note_text(note: Note) -> str:
    """Return the account's description."""
    return msgspec.json.encode(note).decode()


def read_note(text: str) -> Note:
    """Inverse of `note_text`; raises `Refused` for what only a newer version knows."""
    try:
        note: Note = msgspec.json.decode(text, type=Note)
    except msgspec.DecodeError as error:
        raise Refused("a newer version keeps notes that this one cannot read: upgrade this command") from error
    return note
