"""Makes leaders log ordinary steps with the rules of an earlier format version, which lack later fixes."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, decode_steps
from engine.core.formats.log_record import FORMAT_VERSION, RUN_RULES, RecordKind, encode_log_record


def log_steps_with(choose_version: Callable[[StepRecord], int | None]) -> Mapping[str, object]:
    """Return a planted fault that gives each record of steps the chosen version, or else the usual one."""

    def encode(kind: RecordKind, rows: Any, *, version: int = FORMAT_VERSION, **fields: Any) -> bytes:
        if kind is RecordKind.STEPS and version != RUN_RULES:
            version = choose_version(decode_steps(b"".join(rows), fields["extra"])) or version
        return encode_log_record(kind, rows, version=version, **fields)

    return {"engine.service.pipeline.leader.encode_log_record": encode}


def has_prepare(record: StepRecord) -> bool:
    """Return whether a record has a RESERVE step."""
    return bool(np.any(record.steps["step"] == Step.RESERVE))
