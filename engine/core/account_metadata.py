"""What stands beside an account's row: its name, and whose it is. Only accounts that have any of it cost anything.

All sixteen words of a row are taken, and no rule of the ledger asks for what is here. So it is kept in the store, by
the account's id, and not in the book. A field is added at the end of `Beside`, with a default that means "none": what
was written before stays as it is, and an engine that does not know the field stops at it.

Each value goes with a version of the account's row. The greater one holds, whatever order they come in: so a request
that is sent again, after years too, takes nothing back.
"""

from typing import Final
from unicodedata import normalize

import msgspec

FIRST_VERSION: Final = 1
"""Of a new account."""


class Beside(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What stands beside one account. Replicated format: append fields, never change one."""

    version: int
    """Of the account's row, since when it is so."""
    name: str = ""
    """For people. Several accounts may have the same."""
    kept_by: str = ""
    """The command that made the account for itself; its users look for their own ones."""


class SetBeside(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set beside accounts"):
    """Changes what stands beside some accounts."""

    accounts: tuple[tuple[bytes, Beside], ...]
    """By their ids."""


def composed(name: str) -> str:
    """Return a name as it is kept: names that look the same are the same. It may be longer than it was."""
    return normalize("NFC", name)


def newer(before: Beside | None, after: Beside) -> bool:
    """Whether a value takes the place of another one."""
    return before is None or after.version > before.version
