"""The amounts that account commands set: the maximum balance and the velocity limits.

A command's row holds each amount in a compact form of at most 14 significant digits
(`engine.core.accounts.velocity_limits`). A longer amount is a tagged setting (`engine.core.formats.tagged_settings`),
and the row holds a *fingerprint* of it, so that a retry with another amount is a conflict. The kernel treats the
fingerprint as the amount, and `write_tagged_amounts` replaces it before the next log record. No rule reads a
fingerprint, because only transfers read these amounts, and the leader puts no transfer after such a command in its
record.
"""

from collections.abc import Mapping
from typing import Final

import numpy as np
import xxhash

from engine.core.accounts.controls import BALANCE_MAX_WORD, decode_control_changes
from engine.core.accounts.velocity_limits import decode_limits, find_limit_commands
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import Kind, Words
from engine.core.formats.tagged_settings import AccountSettings, decode_tagged_settings
from engine.core.formats.words import LOW_64_BITS
from engine.core.ledger_state import LedgerState, find_velocity_rows
from engine.core.outcomes import took_effect

BALANCE_MAX: Final = "balance_max"
VELOCITY_LIMIT_NAMES: Final = tuple(
    f"{side}_limits.{period}_max" for side in ("debit", "credit") for period in ("payment", "day", "month")
)
"""The names of the velocity limits, in the order in which commands and the ledger state hold them."""
_FINGERPRINT_DIGITS: Final = 37
"""Fingerprints are scaled to this many digits, so that they differ from all realistic amounts."""


def compute_fingerprint(amount: int, digits_max: int) -> int:
    """Return the value that stands for a tagged amount in a row. This format is replicated: never change it."""
    digest = xxhash.xxh3_64_intdigest(amount.to_bytes(16, "little"))
    return int((digest % 10**digits_max | 1) * 10 ** (_FINGERPRINT_DIGITS - digits_max))


def decode_amounts(command: Event, tagged: AccountSettings) -> dict[str, int]:
    """Return the amounts that a command sets, by name, given its row and its tagged settings."""
    amounts = dict(zip(VELOCITY_LIMIT_NAMES, decode_limits(command), strict=True))
    amounts[BALANCE_MAX] = decode_control_changes(command).balance_max
    return {name: int(tagged.get(name, amount)) for name, amount in amounts.items() if amount is not None}


def write_tagged_amounts(ledger_state: LedgerState, rows: Words, settings_by_row: Mapping[int, bytes]) -> None:
    """Replace the fingerprints in the ledger state, right after a block's rows, shape (n, 16), were applied to it."""
    indexes, amounts = find_limit_commands(rows), dict[tuple[bytes, str], str | int | None]()
    for index, command in zip(indexes.tolist(), unpack(rows[indexes].tobytes()), strict=True):
        tagged = decode_tagged_settings(settings_by_row.get(index))
        if (amounts or has_amounts(tagged)) and took_effect(command.outcome):
            account = command.id if command.kind == Kind.CREATE_ACCOUNT else command.debit
            # A later command of the block may replace a tagged amount with an amount that the kernel has written.
            amounts.update(((account, name), tagged.get(name)) for name in decode_amounts(command, tagged))
    for (account, name), amount in amounts.items():
        if isinstance(amount, int):
            _locate_amount(ledger_state, account, name)[:2] = amount & LOW_64_BITS, amount >> 64


def has_amounts(tagged: AccountSettings) -> bool:
    """Return whether any of a command's tagged settings is an amount."""
    return int in map(type, tagged.values())


def _locate_amount(ledger_state: LedgerState, account: bytes, name: str) -> Words:
    """Return a writable view of the ledger state that starts with the two words of an account's amount."""
    tables = ledger_state.tables
    (row,) = ledger_state.find_accounts(np.frombuffer(bytearray(account), np.uint64).reshape(1, 2))
    if name == BALANCE_MAX:
        return tables.controls[row, BALANCE_MAX_WORD:]
    side, period = divmod(VELOCITY_LIMIT_NAMES.index(name), 3)
    return tables.velocity_rows[find_velocity_rows(tables.accounts[row : row + 1])[side], 2 * period :]
