"""Replaces account ids with account names in tables, and suggests accounts in error messages."""

import re
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import click

from engine.core.accounts.metadata import normalize_account_name
from engine.exit_codes import EngineStopped
from operations.common.values import id_of_name, id_text
from postingengine.common.ids import NAME_PREFIX, NAMED_PREFIXES, parse_named_id

ACCOUNT_COLUMNS: Final = frozenset({"account", "debit", "credit", "other account", "bucket of"})
IDS_PER_CALL_MAX: Final = 1000
KEY_VALUE_COLUMNS: Final = 2
UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
UNKNOWN_ACCOUNT_PATTERN: Final = re.compile("there is no account|ACCOUNT_UNKNOWN")
TYPED_IDS_KEY: Final = "posting-engine.typed"
"""Key in the click context's `meta` under which the original command-line text of each id argument is stored."""
_NAME_READER_KEY: Final = "posting-engine names"

ReadNames = Callable[[Sequence[bytes]], Mapping[bytes, str]]
"""Returns the names of up to `IDS_PER_CALL_MAX` accounts, by id."""
FindAccountsByName = Callable[[str], Sequence[bytes]]
"""Returns the ids of a few accounts that have the given name."""


def build_rename_hint(typed_id: str, find: FindAccountsByName) -> str:
    """Return a hint for an id typed as `name:TEXT`, listing the accounts that are named TEXT but have a different id.
    Returns "" if there are none.

    `name:TEXT` always means the id derived from the text, because otherwise renaming an account would redirect
    payments.
    """
    name, other_ids = typed_id.removeprefix(NAME_PREFIX), list[str]()
    with suppress(EngineStopped):
        if name != typed_id:
            other_ids = [
                id_text(account_id)
                for account_id in find(normalize_account_name(name))
                if account_id != id_of_name(name)
            ]
    return f"; {name} is the name of {' and '.join(other_ids)}: write that id" if other_ids else ""


def add_rename_hint(stopped: EngineStopped, find: FindAccountsByName) -> None:
    """Append a hint to an "unknown account" error, naming the accounts that the user may have meant."""
    ctx = click.get_current_context(silent=True)
    if ctx is not None and UNKNOWN_ACCOUNT_PATTERN.search(str(stopped)):
        hints = dict.fromkeys(
            build_rename_hint(typed_id, find) for typed_id in ctx.meta.pop(TYPED_IDS_KEY, {}).values()
        )
        stopped.args = (str(stopped) + "".join(hints),)


def add_name_reader(read: ReadNames) -> None:
    """Let this command's tables read account names with a function, until `remove_name_reader` is called."""
    _list_name_readers().append(read)


def remove_name_reader(read: ReadNames) -> None:
    """Stop using a function. The reader of a connection that is still open then applies again."""
    with suppress(ValueError):
        _list_name_readers().remove(read)


def format_account(account: bytes, name: str) -> str:
    """Format an account for display, in a form that includes an id that the user can type again."""
    if not name:
        return id_text(account)
    with suppress(ValueError):
        if id_of_name(name) == account:
            return NAME_PREFIX + name
    return f"{name} ({id_text(account)})"


def read_names(accounts: Iterable[bytes], read: ReadNames) -> dict[bytes, str]:
    """Return account names by id, omitting names that cannot be read now."""
    ids, names = list(dict.fromkeys(accounts)), dict[bytes, str]()
    with suppress(EngineStopped):
        for start_index in range(0, len(ids), IDS_PER_CALL_MAX):
            names |= read(ids[start_index : start_index + IDS_PER_CALL_MAX])
    return names


def with_names(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return table rows with account names in place of account ids.

    Ids are replaced in the columns named in `ACCOUNT_COLUMNS`. In a two-column table of labels and values, they are
    also replaced in each row whose label is one of those names.
    """
    cells = [list(row) for row in rows]
    account_columns = [column_index for column_index, column in enumerate(columns) if column in ACCOUNT_COLUMNS]
    id_cells = [
        (row, index)
        for row in cells
        for index in ([1] if len(row) == KEY_VALUE_COLUMNS and row[0] in ACCOUNT_COLUMNS else account_columns)
        if UUID.fullmatch(row[index])
    ]
    ids = {row[index]: uuid.UUID(row[index]).bytes for row, index in id_cells}
    name_readers = _list_name_readers()
    names = read_names(ids.values(), name_readers[-1]) if name_readers else {}
    for row, index in id_cells:
        account = ids[row[index]]
        row[index] = format_account(account, names.get(account, ""))
    return cells


def _list_name_readers() -> list[ReadNames]:
    ctx = click.get_current_context(silent=True)
    return [] if ctx is None else ctx.meta.setdefault(_NAME_READER_KEY, [])


def _get_typed_text(id: bytes) -> str:
    ctx = click.get_current_context(silent=True)
    return "" if ctx is None else str(ctx.meta.get(TYPED_IDS_KEY, {}).get(id, ""))


def format_typed_id(id: bytes) -> str:
    """Format an id for a message: `name:TEXT (UUID)` if the user typed a name, otherwise the UUID alone."""
    typed_text = _get_typed_text(id)
    return f"{typed_text} ({id_text(id)})" if typed_text.startswith(NAMED_PREFIXES) else id_text(id)


def get_typed_name(id: bytes) -> str:
    """Return TEXT if the user typed this id as `name:TEXT` or `key:KEY~TEXT`, otherwise an empty string."""
    typed_text = _get_typed_text(id)
    return parse_named_id(typed_text).name if typed_text.startswith(NAMED_PREFIXES) else ""
