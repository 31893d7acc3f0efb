"""Takes apart the Step requests that tests intercept."""

from typing import NamedTuple

from engine.core.cross_group.runs.request import decode_runs
from engine.core.cross_group.step_record import StepRecord, decode_steps, is_run_payload
from engine.core.formats.records import RECORD_BYTES, as_words
from engine.peer.v1 import peer_service_pb2 as peer
from tests.support.core.run_requests import describe_as_steps


class SentPart(NamedTuple):
    """One part of a combined request, or the whole of a plain one."""

    fields: peer.RequestPart
    rows: bytes
    is_combined: bool

    @property
    def record(self) -> StepRecord | None:
        """The part's steps, or the steps that its runs stand for."""
        if self.fields.kind == peer.PART_KIND_RUNS:
            return describe_as_steps(decode_runs(as_words(self.rows), self.fields.payload))
        return decode_steps(self.rows, self.fields.payload) if self.fields.kind == peer.PART_KIND_STEPS else None

    @property
    def steps(self) -> list[int]:
        """The kind of each step."""
        return [] if (record := self.record) is None else record.steps["step"].tolist()


def list_parts(data: bytes) -> list[SentPart]:
    """Return the parts of a serialized `StepRequest`."""
    request, parts, start = peer.StepRequest.FromString(data), [], 0
    for fields in request.parts:
        parts.append(SentPart(fields, request.rows[start : (start := start + fields.row_count * RECORD_BYTES)], True))
    if parts:
        return parts
    kind = peer.PART_KIND_RUNS if is_run_payload(request.steps) else peer.PART_KIND_STEPS
    fields = peer.RequestPart(
        kind=kind, payload=request.steps, placement_epoch=request.placement_epoch, attempt=request.attempt
    )
    return [SentPart(fields, request.rows, False)]


def list_records(data: bytes) -> list[StepRecord]:
    """Return the steps of each part of a serialized `StepRequest` that has any."""
    return [record for part in list_parts(data) if (record := part.record) is not None]
