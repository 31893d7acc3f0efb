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

from apps.jobs.day_counts import CONVENTION_NAMES
from apps.jobs.interest import InterestTerms
from operations.files.errors import MatchingError
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import custom

BASIS_DEFAULT: Final = "ACT/365"
_NOTE_HASH_PREFIX: Final = b"posting-engine interest note\0"


class TermsNote(msgspec.Struct, frozen=True, tag="agreed", tag_field="note"):
    """A stored record of the interest terms that apply to a product's accounts from a day onwards."""

    since: date
    percent: Decimal
    """The annual rate in percent."""
    basis: str
    expense: str
    """The hexadecimal id of the expense account that pays the interest.

    It stays the same when a product's terms change.
    """
    accrued: str
    """The hexadecimal id of the account that holds accrued interest until it is credited.

    It stays the same when a product's terms change.
    """


class TermsRequest(NamedTuple):
    """The interest terms given on the command line. A field that is None keeps its stored value."""

    percent: Decimal | None = None
    basis: str | None = None
    expense: bytes | None = None
    accrued: bytes | None = None
    since: date | None = None
    allow_change: bool = False
    """Whether the rate or the convention may differ from the stored terms (`--change`)."""


class CapitalisationStarted(msgspec.Struct, frozen=True, tag="capitalising", tag_field="note"):
    """A stored record that the crediting of interest earned through `day` has started."""

    day: date


class CapitalisationFinished(msgspec.Struct, frozen=True, tag="capitalised", tag_field="note"):
    """A stored record that the interest earned through `day` was posted or refused for every account."""

    day: date


ProductNote = TermsNote | CapitalisationStarted | CapitalisationFinished


class InterestProduct(NamedTuple):
    """An interest-bearing product: all accounts of one code in a ledger, with the stored records of their interest
    terms and capitalisations.
    """

    ledger: int
    code: int
    notes: tuple[ProductNote, ...] = ()

    @property
    def terms_notes(self) -> list[TermsNote]:
        """The stored records of the product's interest terms, oldest first."""
        return [note for note in self.notes if isinstance(note, TermsNote)]

    @property
    def terms(self) -> list[InterestTerms]:
        """The interest terms in the form used for calculation, oldest first."""
        return [InterestTerms(note.since, note.percent, note.basis) for note in self.terms_notes]

    @property
    def last_capitalisation_day(self) -> date | None:
        """The day through which the latest capitalisation credits interest, or None if there was none."""
        return max((note.day for note in self.notes if isinstance(note, CapitalisationStarted)), default=None)

    @property
    def is_capitalisation_finished(self) -> bool:
        """Whether the latest capitalisation, if any, has finished."""
        return (
            self.last_capitalisation_day is None or CapitalisationFinished(self.last_capitalisation_day) in self.notes
        )

    @property
    def expense(self) -> bytes:
        """The id of the expense account that pays the interest."""
        return bytes.fromhex(self.terms_notes[0].expense)

    @property
    def accrued(self) -> bytes:
        """The id of the account that holds accrued interest until it is credited."""
        return bytes.fromhex(self.terms_notes[0].accrued)


def resolve_new_terms(
    product: InterestProduct, request: TermsRequest, day: date, booked: date | None
) -> TermsNote | None:
    """Return the record to store for the interest terms that the request sets from `day` on, or None if the terms do
    not change.

    `booked` is the last day whose interest has been posted. Raise `MatchingError` if the request is incomplete or
    conflicts with the stored terms.
    """
    if not product.terms_notes:
        if request.percent is None or request.expense is None or request.accrued is None:
            raise MatchingError("these accounts have no interest terms yet: pass --percent, --from and --to")
        if request.since is not None and request.since > day:
            raise MatchingError(f"--since {request.since} is after --day {day}: choose an earlier --since")
        accounts = request.expense.hex(), request.accrued.hex()
        return TermsNote(request.since or day, request.percent, request.basis or BASIS_DEFAULT, *accounts)
    first_terms = product.terms_notes[0]
    if request.since not in (None, first_terms.since):
        raise MatchingError(
            f"these accounts earn interest since {first_terms.since}, which cannot be changed: leave --since out"
        )
    if request.expense not in (None, product.expense) or request.accrued not in (None, product.accrued):
        text = f"--from {IdBytes(product.expense)} --to {IdBytes(product.accrued)}"
        raise MatchingError(
            f"the interest of these accounts was set up with {text}, which cannot be changed: leave both out"
        )
    current = next((note for note in reversed(product.terms_notes) if note.since <= day), None)
    if current is None:
        raise MatchingError(
            f"these accounts earn interest since {first_terms.since}, which is after {day}: choose a later --day"
        )
    percent = current.percent if request.percent is None else request.percent
    basis = request.basis or current.basis
    if (percent, basis) == (current.percent, current.basis):
        return None
    if not request.allow_change:
        text = f"these accounts earn {current.percent} % {CONVENTION_NAMES[current.basis]} since {current.since}"
        raise MatchingError(f"{text}: add --change to apply {percent} % {CONVENTION_NAMES[basis]} from {day} on")
    if booked is not None and day <= booked:
        raise MatchingError(f"interest is already accrued until {booked}: change the terms from a later day")
    if day < (last_terms := product.terms_notes[-1]).since:
        text = f"{last_terms.percent} % {CONVENTION_NAMES[last_terms.basis]} already applies from {last_terms.since} on"
        raise MatchingError(f"{text}: change the terms from that day or later")
    return TermsNote(day, percent, basis, first_terms.expense, first_terms.accrued)


def derive_note_id(product: InterestProduct, index: int) -> bytes:
    """Return the id of the frozen account that stores an interest product's record at this index, such as a change of
    terms.
    """
    text = f"{product.ledger}\0{product.code}\0{index}"
    return custom(hashlib.sha256(_NOTE_HASH_PREFIX + text.encode()).digest())


def encode_note(note: ProductNote) -> str:
    """Encode an interest product's record (terms or capitalisation progress) as JSON, to be stored as an account
    description.
    """
    return msgspec.json.encode(note).decode()


def decode_note(text: str) -> ProductNote:
    """Decode an interest product's record (terms or capitalisation progress) from an account description.

    Raise `MatchingError` if only a newer version can read it.
    """
    try:
        note: ProductNote = msgspec.json.decode(text, type=ProductNote)
    except msgspec.DecodeError as error:
        raise MatchingError(
            "the interest terms were stored by a newer version, and cannot be read: upgrade this command"
        ) from error
    return note
