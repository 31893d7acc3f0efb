"""Accounts by the names that people gave them: where a table shows an account, its name stands there."""

import re
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import click

from apps.common.values import id_of_name, id_text
from engine.core.account_metadata import composed
from engine.exit_codes import EngineStopped
from postingengine.ids import NAME_PREFIX

ACCOUNT_COLUMNS: Final = frozenset({"account", "debit", "credit", "other account", "bucket of"})
IDS_PER_CALL_MAX: Final = 1000
PAIR: Final = 2
UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
UNKNOWN: Final = re.compile("there is no account|ACCOUNT_UNKNOWN")
TYPED: Final = "posting-engine.typed"
"""Where a command keeps what was typed for ids, by these."""
_READ: Final = "posting-engine names"

ReadNames = Callable[[Sequence[bytes]], Mapping[bytes, str]]
"""Returns the names of some accounts, at most `IDS_PER_CALL_MAX`, by their ids."""
FindNamed = Callable[[str], Sequence[bytes]]
"""Returns some of the accounts that have a name."""


def renamed(typed: str, find: FindNamed) -> str:
    """Say which accounts were given the name that somebody typed for an id; nothing if none was.

    `name:TEXT` is the id that follows from the text, for ever: else a renaming would send money elsewhere.
    """
    name, others = typed.removeprefix(NAME_PREFIX), list[str]()
    with suppress(EngineStopped):
        if name != typed:
            others = [id_text(one) for one in find(composed(name)) if one != id_of_name(name)]
    return f"; {name} is the name of {' and '.join(others)}: write that id" if others else ""


def tell_renamed(stopped: EngineStopped, find: FindNamed) -> None:
    """Where a command ends for want of an account, add which one may be meant."""
    ctx = click.get_current_context(silent=True)
    if ctx is not None and UNKNOWN.search(str(stopped)):
        told = dict.fromkeys(renamed(typed, find) for typed in ctx.meta.pop(TYPED, {}).values())
        stopped.args = (str(stopped) + "".join(told),)


def read_names_by(read: ReadNames | None) -> None:
    """Let the tables of this command have names from now on, read so; None: or no more."""
    ctx = click.get_current_context(silent=True)
    if ctx is not None:
        ctx.meta[_READ] = read


def shown(account: bytes, name: str) -> str:
    """Return an account as people read it, and can type it again."""
    if not name:
        return id_text(account)
    with suppress(ValueError):
        if id_of_name(name) == account:
            return NAME_PREFIX + name
    return f"{name} ({id_text(account)})"


def names_of(accounts: Iterable[bytes], read: ReadNames) -> dict[bytes, str]:
    """Return the names of accounts, by their ids; without those that cannot be read now."""
    asked, found = list(dict.fromkeys(accounts)), dict[bytes, str]()
    with suppress(EngineStopped):
        for first in range(0, len(asked), IDS_PER_CALL_MAX):
            found |= read(asked[first : first + IDS_PER_CALL_MAX])
    return found


def with_names(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return a table with the names of its accounts in place of their ids. A table of two columns may say in the first
    one what is in the second."""
    cells = [list(row) for row in rows]
    columned = [number for number, column in enumerate(columns) if column in ACCOUNT_COLUMNS]
    places = [
        (row, place)
        for row in cells
        for place in ([1] if len(row) == PAIR and row[0] in ACCOUNT_COLUMNS else columned)
        if UUID.fullmatch(row[place])
    ]
    ids = {row[place]: uuid.UUID(row[place]).bytes for row, place in places}
    read = _reader() if ids else None
    names = {} if read is None else names_of(ids.values(), read)
    for row, place in places:
        account = ids[row[place]]
        row[place] = shown(account, names.get(account, ""))
    return cells


def _reader() -> ReadNames | None:
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_READ)
