"""Builds requests of runs and settlements from the documented byte layout, without the router's compiled loops."""

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.runs.request import SETTLEMENT_COUNT, SETTLEMENT_DECIDED_NS, RunRequest, encode_runs
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, decode_steps
from engine.core.formats.log_record import RUN_RULES, Caller, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_BYTES, RECORD_WORDS, Words
from engine.core.formats.words import LOW_32_MASK, SHIFT_16, SHIFT_32, SHIFT_48

_RUN: Final = struct.Struct("<IBxHHHxxxxQ")
_SETTLEMENT: Final = struct.Struct("<QQQII")


class Run(NamedTuple):
    """One run, with its transfers as 128-byte rows."""

    step: Step
    debit_group: int
    credit_group: int
    rows: Sequence[bytes]
    time_ns: int = 0


class Settlement(NamedTuple):
    """One settlement, with its fields in the order of the encoding."""

    position: int
    prepared_ns: int
    decided_ns: int
    length: int = 1
    coordinator: int = 1


def build_request(*parts: Run | Settlement) -> RunRequest:
    """Return the request that holds these runs and settlements."""
    runs = [part for part in parts if isinstance(part, Run)]
    headers = (
        _RUN.pack(len(run.rows), run.step, run.credit_group, run.debit_group, run.credit_group, run.time_ns)
        for run in runs
    )
    return RunRequest(
        _join_words((row for run in runs for row in run.rows), RECORD_WORDS),
        _join_words(headers, _RUN.size // 8),
        _join_words((_SETTLEMENT.pack(*part) for part in parts if isinstance(part, Settlement)), _SETTLEMENT.size // 8),
    )


def _join_words(entries: Iterable[bytes], width: int) -> Words:
    return np.frombuffer(bytearray().join(entries), np.uint64).reshape(-1, width)


def list_runs(request: RunRequest) -> list[Run]:
    """Return the runs of a request."""
    runs, rows = list[Run](), iter(request.rows.reshape(-1).view(f"V{RECORD_BYTES}").tolist())
    for count, step, _, debit_group, credit_group, time_ns in _RUN.iter_unpack(request.runs.tobytes()):
        runs.append(Run(Step(step), debit_group, credit_group, [next(rows) for _ in range(count)], time_ns))
    return runs


def list_settlements(request: RunRequest) -> list[Settlement]:
    """Return the settlements of a request."""
    return list(map(Settlement._make, _SETTLEMENT.iter_unpack(request.settlements.tobytes())))


def list_positions(request: RunRequest) -> list[int]:
    """Return every journal position that a request's settlements name, in order."""
    return [part.position + offset for part in list_settlements(request) for offset in range(part.length)]


def encode_payload(request: RunRequest) -> bytes:
    """Return the payload that travels next to a request's rows."""
    return encode_runs(request.runs, len(request.rows), request.settlements)


def encode_run_record(request: RunRequest, timestamp_ns: int, callers: Sequence[Caller] = ()) -> bytes:
    """Return the log record of a request. By default, the caller "router" sent all of it."""
    only_caller = Caller(0, len(request.rows) + request.settled_count, "router", timestamp_ns)
    return encode_log_record(
        RecordKind.STEPS,
        request.rows.tobytes(),
        timestamp_ns=timestamp_ns,
        callers=list(callers) or [only_caller],
        extra=encode_payload(request),
        version=RUN_RULES,
    )


def describe_as_steps(request: RunRequest) -> StepRecord:
    """Return the ordinary steps that a logged request stands for, for readers that need only their groups and times.

    Each settled transfer has a row of zeros and the coordinator on both sides, because its row is in the journal.
    """
    counts, coordinators = (
        request.settlements[:, SETTLEMENT_COUNT] & LOW_32_MASK,
        request.settlements[:, SETTLEMENT_COUNT] >> SHIFT_32,
    )
    commit_runs = np.column_stack(
        (
            counts | np.uint64(Step.COMMIT << 32) | coordinators << SHIFT_48,
            coordinators | coordinators << SHIFT_16 | np.uint64(1 << 48),
            request.settlements[:, SETTLEMENT_DECIDED_NS],
        )
    )
    rows = np.concatenate((request.rows, np.zeros((request.settled_count, RECORD_WORDS), np.uint64)))
    return decode_steps(rows, encode_runs(np.concatenate((request.runs, commit_runs)), len(rows)))
