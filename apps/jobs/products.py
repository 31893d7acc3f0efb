"""Stores the interest terms and the capitalisation progress of a product, which is all accounts of one code in a
ledger.

The state is an append-only list of notes, each the description of a frozen account that holds no money. A note's id is
derived from its index, so if two processes append at once, one of them gets a conflict. Notes never change.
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
    """A note with the interest terms that apply from a day onwards."""

    since: date
    percent: Decimal
    """The annual rate in percent."""
    basis: str
    expense: str
    """The hexadecimal id of the expense account that pays the interest. It is the same in all notes."""
    accrued: str
    """The hexadecimal id of the account that holds accrued interest until it is credited.

    It is the same in all notes.
    """


class Asked(NamedTuple):
    """The interest terms given on the command line. A field that is None keeps its stored value."""

    percent: Decimal | None = None
    basis: str | None = None
    expense: bytes | None = None
    accrued: bytes | None = None
    since: date | None = None
    changes: bool = False
    """Whether the rate or the convention may differ from the stored terms (`--change`)."""


class Begun(msgspec.Struct, frozen=True, tag="capitalising", tag_field="note"):
    """A note that the crediting of interest through a day has started."""

    day: date


class Done(msgspec.Struct, frozen=True, tag="capitalised", tag_field="note"):
    """A note that the interest through a day was posted or refused for every account."""

    day: date


Note = Agreed | Begun | Done


class Product(NamedTuple):
    """The accounts of one code in a ledger, with all notes about their interest."""

    ledger: int
    code: int
    notes: tuple[Note, ...] = ()

    @property
    def agreed(self) -> list[Agreed]:
        """The notes with interest terms, oldest first."""
        return [note for note in self.notes if isinstance(note, Agreed)]

    @property
    def terms(self) -> list[Terms]:
        """The interest terms in the form used for calculation, oldest first."""
        return [Terms(note.since, note.percent, note.basis) for note in self.agreed]

    @property
    def begun(self) -> date | None:
        """The day through which the latest capitalisation credits interest, or None if there was none."""
        return max((note.day for note in self.notes if isinstance(note, Begun)), default=None)

    @property
    def is_done(self) -> bool:
        """Whether the latest capitalisation, if any, has finished."""
        return self.begun is None or Done(self.begun) in self.notes

    @property
    def expense(self) -> bytes:
        """The id of the expense account that pays the interest."""
        return bytes.fromhex(self.agreed[0].expense)

    @property
    def accrued(self) -> bytes:
        """The id of the account that holds accrued interest until it is credited."""
        return bytes.fromhex(self.agreed[0].accrued)


def newly_agreed(product: Product, asked: Asked, day: date, booked: date | None) -> Agreed | None:
    """Return the note for the terms that the request sets from `day` on, or None if the terms do not change.

    `booked` is the last day whose interest has been posted. Raise `MatchingError` if the request is incomplete or
    conflicts with the stored terms.
    """
    if not product.agreed:
        if asked.percent is None or asked.expense is None or asked.accrued is None:
            raise Refused("nothing was agreed about these accounts yet: say --percent, --from and --to")
        if asked.since is not None and asked.since > day:
            raise Refused(f"--since {asked.since} is after --day {day}")
        accounts = asked.expense.hex(), asked.accrued.hex()
        return Agreed(asked.since or day, asked.percent, asked.basis or BASIS_DEFAULT, *accounts)
    first = product.agreed[0]
    if asked.since not in (None, first.since):
        raise Refused(f"these accounts earn interest since {first.since}, which cannot be changed: leave --since out")
    if asked.expense not in (None, product.expense) or asked.accrued not in (None, product.accrued):
        text = f"--from {IdBytes(product.expense)} --to {IdBytes(product.accrued)}"
        raise Refused(f"the interest of these accounts was agreed {text}, which cannot be changed: leave both out")
    current = next((note for note in reversed(product.agreed) if note.since <= day), None)
    if current is None:
        raise Refused(f"these accounts earn interest since {first.since}, and not yet on {day}")
    percent = current.percent if asked.percent is None else asked.percent
    basis = asked.basis or current.basis
    if (percent, basis) == (current.percent, current.basis):
        return None
    if not asked.changes:
        text = f"these accounts earn {current.percent} % {TOLD[current.basis]} since {current.since}"
        raise Refused(f"{text}: add --change if it is {percent} % {TOLD[basis]} from {day} on")
    if booked is not None and day <= booked:
        raise Refused(f"interest is in the books until {booked}: it can change from a later day on")
    if day < (last := product.agreed[-1]).since:
        text = f"{last.percent} % {TOLD[last.basis]} was agreed from {last.since} on"
        raise Refused(f"{text}: it can change from that day on, and not before")
    return Agreed(day, percent, basis, first.expense, first.accrued)


def note_id(product: Product, place: int) -> bytes:
    """Return the id of the account that holds the product's note at an index."""
    text = f"{product.ledger}\0{product.code}\0{place}"
    return custom(hashlib.sha256(_NOTE + text.encode()).digest())


def note_text(note: Note) -> str:
    """Encode a note as an account description."""
    return msgspec.json.encode(note).decode()


def read_note(text: str) -> Note:
    """Decode a note from an account description. Raise `MatchingError` if only a newer version can read it."""
    try:
        note: Note = msgspec.json.decode(text, type=Note)
    except msgspec.DecodeError as error:
        raise Refused("a newer version keeps notes that this one cannot read: upgrade this command") from error
    return note
