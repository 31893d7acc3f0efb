"""Validates the items of a batch without reading ledger state, and converts the errors to faults."""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.records import Flag, Kind, Words
from engine.core.validation import fault_text, faults_of
from engine.rpc.faults import Fault, invalid

_COMMAND_KINDS = np.uint64((0x100 - Kind.CREATE_ACCOUNT) << 16)
"""Mask of the kind bits that are set only for commands (CREATE_ACCOUNT, 64, and above) and never for transfers."""
_COMMANDS: Final = int(_COMMAND_KINDS)
_WITHOUT_KIND = ~np.uint64(0xFF << 16)
_KIND_WORD: Final = 15
_LINKED: Final = np.uint64(Flag.LINKED << 24)


def find_item_faults(rows: Words, unreadable: list[Fault]) -> list[Fault]:
    """Return the fault of each invalid row, in item order. `rows` has shape (n, 16).

    `unreadable` holds the faults of items that could not be converted to rows, or that this group cannot accept. These
    faults take precedence. An item that could not be converted also invalidates the rest of its chain.
    """
    codes = faults_of(rows)
    if len(codes) == 1 and not codes.item(0):
        return unreadable
    (items,) = codes.nonzero()
    if not items.size:
        return unreadable
    faults_by_item = {int(item): _build_item_fault(codes, int(item)) for item in items} | {
        fault.item or 0: fault for fault in unreadable
    }
    return [faults_by_item[item] for item in sorted(faults_by_item)]


def spread_over_chains(rows: Words, marked: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Extend a row mask, shape (n,), to all legs of every chain that has a marked row. `rows` has shape (n, 16)."""
    if not marked.any():
        return marked
    meta = rows[:, _KIND_WORD]
    links_to_next = ((meta & _LINKED) != 0) & ((meta & _COMMAND_KINDS) == 0)
    chain_numbers = np.concatenate(([0], np.cumsum(~links_to_next[:-1])))
    extended: npt.NDArray[np.bool_] = np.isin(chain_numbers, chain_numbers[marked])
    return extended


def refuse_commands(rows: Words) -> None:
    """Clear the kind of every command row in place, so that validation rejects the row.

    Account commands must use their own RPCs, which require their own roles.
    """
    if len(rows) == 1 and not rows.item(0, _KIND_WORD) & _COMMANDS:
        return  # Fast path for a single transfer, about ten times faster than the array code.
    meta = rows[:, _KIND_WORD]
    if np.bitwise_or.reduce(meta) & _COMMAND_KINDS:
        rows[meta & _COMMAND_KINDS != 0, _KIND_WORD] &= _WITHOUT_KIND


def _build_item_fault(codes: npt.NDArray[np.uint16], item: int) -> Fault:
    reason, field, message = fault_text(int(codes[item]))
    return invalid(reason, message, field=field, item=item)
