"""Loads a log record with a single new transfer into reusable work arrays (`engine.core.apply.single_transfer`).

This covers a transfer whose id is certainly new and that refers to nothing, such as a post or a reservation, or only to
an open reservation of this group, such as a commit. The state machine loads every other record as a batch,
except for the first step of a single cross-group transfer (`SingleStepLoader`).
"""

from typing import Final

import numpy as np

from engine import short_path
from engine.core.apply.single_step import SingleStepBatch, read_single_step_header
from engine.core.apply.single_transfer import SingleTransferBatch
from engine.core.batch_io import build_empty_preload
from engine.core.cross_group.step_record import STEP_AMOUNT
from engine.core.cross_group.step_responses import STEP_RESERVATION, STEP_RESPONSE, StepResponses
from engine.core.formats.log_record import read_single_transfer_time
from engine.core.formats.records import CALLER_TRANSFER_KINDS, DEPENDENT_KINDS, RECORD_BYTES, Kind
from engine.core.ledger_state import LedgerState
from engine.storage.batch_loader import BatchLoader, build_reservation_preload

_KIND_FROM_END: Final = 122 - RECORD_BYTES
_RESERVE: Final = int(Kind.RESERVE)
_NO_STEP_DETAILS: Final = np.empty(0, STEP_AMOUNT), np.empty(0, STEP_RESERVATION), b""


class SingleTransferLoader:
    """Holds the single transfer that was loaded last. Use it on one thread at a time."""

    def __init__(self, ledger_state: LedgerState, loader: BatchLoader) -> None:
        self._loader, self._ids = loader, loader.ids
        self._independent = SingleTransferBatch(ledger_state, build_empty_preload(1))
        self._dependent = SingleTransferBatch(ledger_state, build_reservation_preload())
        self.record: bytes | memoryview = b""
        """The log record that is loaded, or empty bytes if there is none."""
        self.batch = self._independent
        self.keys = np.zeros(1, np.uint64)
        """The key of the transfer's id, which is not in the id index yet."""
        self.timestamp_ns = 0
        self.is_dependent = self.is_reservation = False

    def load(self, record: bytes | memoryview) -> bool:
        """Load a log record without changing any state, or return False if it must be loaded as a batch."""
        self.record = b""
        timestamp_ns = read_single_transfer_time(record)
        if timestamp_ns is None:
            return False
        kind = record[_KIND_FROM_END]
        if kind not in CALLER_TRANSFER_KINDS or not short_path.is_taken():
            return False
        self.is_dependent, self.is_reservation = kind in DEPENDENT_KINDS, kind == _RESERVE
        self.batch = batch = self._dependent if self.is_dependent else self._independent
        batch.load(record[-RECORD_BYTES:])
        if not self._ids.is_certainly_new(batch.work.batch, self.keys):
            return False
        if self.is_dependent and not self._loader.load_open_reservation(batch.work):
            return False
        self.record, self.timestamp_ns = record, timestamp_ns
        return True


class SingleStepLoader:
    """Holds the step of a single cross-group transfer that was loaded last. Use it on one thread at a time."""

    packed_response: bytearray
    responses: StepResponses
    """A view of `packed_response`.

    `load` allocates the buffer and the view for each step, because a leader runs `load` during replication, when the
    allocation does not delay the response.
    """

    def __init__(self, ledger_state: LedgerState, loader: BatchLoader) -> None:
        self._ids = loader.ids
        self.batch = SingleStepBatch(ledger_state)
        self.record: bytes | memoryview = b""
        """The log record that is loaded, or empty bytes if there is none."""
        self.keys = np.zeros(1, np.uint64)
        """The key of the transfer's id, which is not in the id index yet."""
        self.timestamp_ns = 0

    def load(self, record: bytes | memoryview) -> bool:
        """Load a log record without changing any state, or return False if it must be loaded as a batch."""
        self.record = b""
        header = read_single_step_header(record)
        if header is None or not short_path.is_taken():
            return False
        self.timestamp_ns, version = header
        self.batch.load(record, version)
        if not self._ids.is_certainly_new(self.batch.work.batch, self.keys):
            return False
        self.record = record
        self.packed_response = bytearray(STEP_RESPONSE.itemsize)
        self.responses = StepResponses(np.frombuffer(self.packed_response, STEP_RESPONSE), *_NO_STEP_DETAILS)
        return True
