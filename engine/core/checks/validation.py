"""Validates the records of a request before they are logged, without reading the ledger state."""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.checks.request_faults import FAULT_TEXTS, Fault
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.formats.records import (
    CALLER_TRANSFER_KINDS,
    KIND_BYTE,
    RECORD_BYTES,
    VARIABLE_FLAGS,
    Flag,
    Kind,
    Words,
    as_words,
)
from engine.core.kernel.check_request import find_faults

__all__ = ["SHORT_CHAIN_LEGS_MAX", "Fault", "FaultText", "SingleTransferValidator", "fault_text", "faults_of"]

SHORT_CHAIN_LEGS_MAX: Final = 12
_FLAGS_BYTE: Final = 123
_TRANSFER_KINDS: Final = bytes(CALLER_TRANSFER_KINDS)
_LINKED: Final = int(Flag.LINKED)
_NO_SEED: Final = np.uint64(0)
_find_faults: Final = skip_type_checks(find_faults)


class FaultText(NamedTuple):
    """The description of a request validation error that is returned to the caller."""

    reason: str
    """The name of the validation error, which is sent as gRPC `ErrorInfo.reason`."""
    field: str
    """The API field that is invalid, or an empty string if the error concerns the whole transfer or command."""
    message: str
    """A one-sentence explanation for the caller."""


def faults_of(batch: Words, hash_seed: int = 0) -> npt.NDArray[np.uint16]:
    """Return the `Fault` of each record, shape (n,). Valid records get 0, and can be logged without the others.

    `batch` has shape (n, 16), is C-contiguous, and may be read-only. A fault invalidates its whole chain: the faulty
    leg keeps its reason, and the other legs get CHAIN_INVALID. `hash_seed` prevents crafted ids from colliding in the
    duplicate check.
    """
    row_count = len(batch)
    faults = np.empty(row_count, np.uint16)
    slots = np.zeros(1 << (2 * row_count + 1).bit_length(), np.uint32)
    find_faults(batch, slots, np.uint64(hash_seed), faults)
    return faults


class SingleTransferValidator:
    """Validates single transfers and short chains in arrays that are allocated once. Use it on one thread at a time."""

    def __init__(self) -> None:
        self._row = bytearray(RECORD_BYTES)
        self._batch = np.frombuffer(self._row, np.uint64).reshape(1, -1)
        self._slots, self._faults = np.zeros(4, np.uint32), np.zeros(1, np.uint16)
        self._fault_view = self._faults.data
        self._legs = bytearray(SHORT_CHAIN_LEGS_MAX * RECORD_BYTES)
        self._leg_rows = np.frombuffer(self._legs, np.uint64).reshape(SHORT_CHAIN_LEGS_MAX, -1)
        self._leg_slots = np.zeros(1 << (2 * SHORT_CHAIN_LEGS_MAX + 1).bit_length(), np.uint32)
        self._leg_faults = np.zeros(SHORT_CHAIN_LEGS_MAX, np.uint16)

    def is_valid(self, row: bytes) -> bool:
        """Return whether 128 bytes are a transfer that is not linked and for which `faults_of` finds no fault.

        The result is false for a balancing reservation, which needs the check of `are_valid`.
        """
        if len(row) != RECORD_BYTES or row[KIND_BYTE] not in CALLER_TRANSFER_KINDS or row[_FLAGS_BYTE] & _LINKED:
            return False
        if row[_FLAGS_BYTE] & VARIABLE_FLAGS and row[KIND_BYTE] == Kind.RESERVE:
            return False
        self._row[:] = row
        _find_faults(self._batch, self._slots, _NO_SEED, self._faults)  # Only chains write to the slots.
        return not self._fault_view[0]

    def are_valid(self, packed: bytes) -> bool:
        """Return whether packed rows are transfers in which `faults_of` finds no fault."""
        count = len(packed) // RECORD_BYTES
        if packed[KIND_BYTE::RECORD_BYTES].strip(_TRANSFER_KINDS):
            return False
        if count > SHORT_CHAIN_LEGS_MAX:
            return not np.count_nonzero(faults_of(as_words(packed)))
        self._legs[: len(packed)], faults = packed, self._leg_faults[:count]
        self._leg_slots.fill(0)
        _find_faults(self._leg_rows[:count], self._leg_slots, _NO_SEED, faults)
        return not any(faults.data)


def fault_text(fault: int) -> FaultText:
    """Return the name, the invalid API field and the message for a request validation error code (`Fault`)."""
    field, message = FAULT_TEXTS[Fault(fault)]
    return FaultText(Fault(fault).name, field, message)
