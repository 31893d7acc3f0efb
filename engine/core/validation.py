"""Validates the records of a request before they are logged, without reading the ledger state."""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.kernel.check_request import find_faults
from engine.core.records import Words
from engine.core.request_faults import FAULT_TEXTS, Fault

__all__ = ["Fault", "FaultText", "fault_text", "faults_of"]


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


def fault_text(fault: int) -> FaultText:
    """Return the name, the invalid API field and the message for a request validation error code (`Fault`)."""
    field, message = FAULT_TEXTS[Fault(fault)]
    return FaultText(Fault(fault).name, field, message)
