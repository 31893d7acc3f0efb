"""Applies a log record with the first step of a single cross-group transfer, in work arrays that are allocated once.

This is the counterpart of `engine.core.apply.single_transfer` for the RESERVE and DECIDE steps for which a caller
waits. The kernel is that of `engine.core.apply.steps`.
"""

import struct
from typing import Final

import numpy as np
import xxhash

from engine.core.apply.batch import MISSING_ROW_MESSAGE
from engine.core.apply.single_transfer import share_one_buffer, start_single_record
from engine.core.apply.steps import StagedSteps, stage_steps
from engine.core.batch_io import build_empty_preload
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import COMPACT_VERSION, PAYLOAD_HEADER, decode_steps
from engine.core.cross_group.step_summary import summarize_steps
from engine.core.formats.log_record import BUCKET_RULES, CALLER, FORMAT_VERSION, HEADER, HEADER_BYTES, RecordKind
from engine.core.formats.records import AMOUNT, KIND_BYTE, RECORD_BYTES, RECORD_WORDS, TIMESTAMP, Kind
from engine.core.kernel.arrays import (
    HAS_AMOUNT_DIFFERENCES,
    HAS_ORIGINS,
    INCONSISTENT,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    RECORD_TIME,
    RULES_VERSION,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.step_payload import decode_step_runs
from engine.core.kernel.steps import apply_step_batch, scan_steps
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode

_PAYLOAD_START: Final = struct.Struct("<IBB")
"""The length, step and unused field with which a run-length encoded entry starts."""
_PAYLOAD_PREFIXES: Final = tuple(
    PAYLOAD_HEADER.pack(COMPACT_VERSION, 0, 1, 1, 0) + _PAYLOAD_START.pack(1, step, 0)
    for step in (Step.RESERVE, Step.DECIDE)
)
_RUN_BYTES: Final = 24
_INCREMENT_OFFSET: Final = PAYLOAD_HEADER.size + 14
PAYLOAD_BYTES: Final = PAYLOAD_HEADER.size + _RUN_BYTES + 16
"""Size of a compact payload with one step: its header, one run and the digest."""
TAIL_BYTES: Final = RECORD_BYTES + PAYLOAD_BYTES
"""Size of the transfer and the payload, with which the log record ends."""

_STEPS: Final = int(RecordKind.STEPS)
_VERSIONS: Final = (FORMAT_VERSION, BUCKET_RULES)
_KINDS: Final = (int(Kind.POST), int(Kind.RESERVE))
_decode_step_runs: Final = skip_type_checks(decode_step_runs)
_scan_steps: Final = skip_type_checks(scan_steps)
_apply_step_batch: Final = skip_type_checks(apply_step_batch)


def read_single_step_header(data: bytes | memoryview) -> tuple[int, int] | None:
    """Return the timestamp and version of an intact log record that `SingleStepBatch` can apply, or else None.

    Such a record has one canonically encoded RESERVE or DECIDE step of a post or a reservation.
    """
    if len(data) < HEADER_BYTES:
        return None
    checksum, version, kind, rows, time_ns, callers, names_bytes, padding, extra_bytes, *_ = HEADER.unpack_from(data)
    if kind != _STEPS or rows != 1 or extra_bytes != PAYLOAD_BYTES or version not in _VERSIONS:
        return None
    if len(data) != HEADER_BYTES + callers * CALLER.size + names_bytes + padding + TAIL_BYTES:
        return None
    is_supported = is_single_step_payload(bytes(data[-PAYLOAD_BYTES:])) and data[KIND_BYTE - TAIL_BYTES] in _KINDS
    return (time_ns, version) if is_supported and xxhash.xxh3_64_intdigest(data[8:]) == checksum else None


def is_single_step_payload(payload: bytes) -> bool:
    """Return whether the bytes are the canonical payload of one RESERVE or DECIDE step that moves its full amount."""
    return (
        len(payload) == PAYLOAD_BYTES
        and payload.startswith(_PAYLOAD_PREFIXES)
        and payload[_INCREMENT_OFFSET : _INCREMENT_OFFSET + 2] == b"\0\0"
    )


class SingleStepBatch:
    """Reusable work arrays for one step of a transfer whose id is new. Use it on one thread at a time.

    All arrays lie in one buffer, which `load` restores to its initial contents.
    """

    def __init__(self, ledger_state: LedgerState) -> None:
        payload = _PAYLOAD_PREFIXES[0].ljust(PAYLOAD_BYTES, b"\0")
        steps = decode_steps(np.zeros((1, RECORD_WORDS), np.uint64), payload)
        _, work, arrays, _ = stage_steps(steps, build_empty_preload(1), summarize_steps(steps, payload))
        runs, digests = np.zeros((1, _RUN_BYTES // 8), np.uint64), np.zeros((1, 2), np.uint64)
        self._memory, shared = share_one_buffer((runs, digests, *work, *arrays))
        self._runs, self._digests = shared[:2]
        self.work = WorkArrays._make(shared[2 : 2 + len(work)])
        self._arrays = StepArrays._make(shared[2 + len(work) :])
        self._initial_bytes = bytes(self._memory[runs.nbytes + digests.nbytes + RECORD_BYTES :])
        self._row: memoryview = self.work.batch[0].data
        self._requested, self._counts = self.work.requested[0].data, self.work.counts.data
        self._response, self._changed = self._arrays.responses[0].data, self._arrays.changed.data
        self._ledger_state = ledger_state
        self.stored_count = 0
        """The number of journal rows that the step has produced."""

    @property
    def time_ns(self) -> int:
        """The time at which the step was applied."""
        return self._counts[RECORD_TIME]

    def load(self, record: bytes | memoryview, version: int) -> None:
        """Reset all arrays, and decode a log record that `read_single_step_header` has accepted.

        The ledger state must not change before `apply`, because this also looks up the transit account.
        """
        run_and_digest, row = record[PAYLOAD_HEADER.size - PAYLOAD_BYTES :], record[-TAIL_BYTES:-PAYLOAD_BYTES]
        self._memory[:] = b"".join((run_and_digest, row, self._initial_bytes))
        self._requested[:] = self._row[AMOUNT : AMOUNT + 2]
        self._counts[RULES_VERSION] = version
        _decode_step_runs(self._runs, self.work.batch, self._digests, self._arrays.steps, self.work.sides)
        self._room_needed = _scan_steps(self._ledger_state.tables, self.work, self._arrays)

    def apply(self, timestamp_ns: int) -> bool:
        """Run the kernel on the loaded step, as `apply_staged_steps` does.

        Returns False, having changed nothing, if reservations must expire first or the time is invalid.
        """
        ledger_state, work = self._ledger_state, self.work
        if not start_single_record(ledger_state, self._counts, timestamp_ns):
            return False
        ledger_state.ensure_capacity(*self._room_needed)
        self.stored_count = _apply_step_batch(ledger_state.tables, work, self._arrays)
        if self._counts[INCONSISTENT]:
            raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
        return True

    def finish(self, response: bytearray) -> bytes | None:
        """Advance the journal position after `apply`, fill in the packed `STEP_RESPONSE`, and return the journal row.

        Returns None unless the step took effect exactly as requested. Continue with `to_staged_steps` in that case.
        """
        counts = self._counts
        if self.stored_count != 1 or not self._changed[0] or counts[HAS_AMOUNT_DIFFERENCES] or counts[HAS_ORIGINS]:
            return None
        counters = self._ledger_state.counter_words
        counters[LAST_TIMESTAMP] = self._row[TIMESTAMP]
        counters[NEXT_POSITION] += 1
        response[:] = self._response
        return self._row.tobytes()

    def to_staged_steps(self, payload: bytes) -> StagedSteps:
        """Hand the arrays over to `build_step_result`. This object must not be used afterwards."""
        return StagedSteps(decode_steps(self.work.batch, payload), self.work, self._arrays, payload)
