"""Validates the items of a batch without reading ledger state, and converts the errors to faults."""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.checks.validation import fault_text, faults_of
from engine.core.formats.records import LAST_WORD, Flag, Kind, Words
from engine.core.routing.batch_routing import has_account_commands
from engine.rpc.faults import Fault, invalid

_COMMAND_KINDS = np.uint64((0x100 - Kind.CREATE_ACCOUNT) << 16)
"""Bit mask that detects account commands in the final 64-bit word of a 128-byte row.

It covers the bits of the kind field that are set only for commands (CREATE_ACCOUNT, 64, and above) and never for
transfers.
"""
_WITHOUT_KIND = ~np.uint64(0xFF << 16)
_LINKED: Final = np.uint64(Flag.LINKED << 24)


def find_item_faults(rows: Words, unreadable: list[Fault]) -> list[Fault]:
    """Validate a batch of 128-byte transfer or command rows, and return a fault per invalid row in batch order.

    `rows` has shape (n, 16). `unreadable` holds the faults of items that could not be converted to rows, or that this
    group cannot accept. These faults take precedence. An item that could not be converted also invalidates the rest of
    its linked chain.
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


def spread_over_chains(rows: Words, mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Extend a boolean mask over `n` transfers so that marking one transfer marks its whole linked chain.

    `mask` has shape (n,), and `rows` has shape (n, 16).
    """
    if not mask.any():
        return mask
    kind_words = rows[:, LAST_WORD]
    links_to_next = ((kind_words & _LINKED) != 0) & ((kind_words & _COMMAND_KINDS) == 0)
    chain_numbers = np.concatenate(([0], np.cumsum(~links_to_next[:-1])))
    extended_mask: npt.NDArray[np.bool_] = np.isin(chain_numbers, chain_numbers[mask])
    return extended_mask


def refuse_commands(rows: Words) -> None:
    """Make validation reject any account command in a batch of transfers, by clearing its kind field in place.

    Account commands must use their own RPCs, which require their own roles.
    """
    if has_account_commands(rows):
        rows[rows[:, LAST_WORD] & _COMMAND_KINDS != 0, LAST_WORD] &= _WITHOUT_KIND


def _build_item_fault(codes: npt.NDArray[np.uint16], item: int) -> Fault:
    reason, field, message = fault_text(int(codes[item]))
    return invalid(reason, message, field=field, item=item)
