"""Operations that change a stored transfer without moving money: annotations and redaction."""

from typing import Final

from msgspec import UNSET

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, build_operation
from apps.gateway.problems import ProblemError, build_problem
from operations.common.annotations import explain_refusal
from postingengine import AnnotationOutcome, AnnotationResult, AnnotationRevision
from postingengine.common.spelling import format_id, format_time

_FIELD_BY_OUTCOME: Final = {
    AnnotationOutcome.VERSION_DIFFERS: "expected_version",
    AnnotationOutcome.TOO_LARGE: "set",
    AnnotationOutcome.TRANSFER_REDACTED: "transfer",
    AnnotationOutcome.ID_CONFLICT: "id",
}


async def annotate_transfer(call: Call, body: inputs.NewAnnotations) -> outputs.AnnotationReceipt:
    """Set or remove annotations of a transfer.

    Annotations are searchable pairs that you can change at any time, even in a closed day. Other pairs stay.
    """
    result = await call.session.client.annotate(
        call.path_id, body.set, remove=body.remove, id=call.choose_id(body.id), expected_version=_read_version(body)
    )
    return _build_receipt(call, result)


async def redact_transfer(call: Call, body: inputs.TransferChange) -> outputs.AnnotationReceipt:
    """Redact a transfer.

    Its description, metadata and annotations disappear permanently from all reads and searches. The reference stays,
    and those texts are erased. Redact the transfer's commits, releases and reversals separately.
    """
    result = await call.session.client.redact_transfer(
        call.path_id, id=call.choose_id(body.id), expected_version=_read_version(body)
    )
    return _build_receipt(call, result)


def _read_version(body: inputs.TransferChange) -> int | None:
    return None if body.expected_version is UNSET else body.expected_version


def _build_receipt(call: Call, result: AnnotationResult) -> outputs.AnnotationReceipt:
    """Return the receipt of an applied change. Raises `ProblemError` for any other outcome."""
    if not result.applied:
        status = 409 if result.outcome is AnnotationOutcome.ID_CONFLICT else 422
        detail = f"This request had no effect, because {explain_refusal(result)}."
        problem = build_problem(status, result.outcome.name, detail, _FIELD_BY_OUTCOME[result.outcome])
        problem.id, problem.replayed = format_id(result.id), result.replayed
        raise ProblemError(problem)
    return outputs.AnnotationReceipt(
        format_id(result.id), format_id(call.path_id), result.version, result.replayed, format_time(result.timestamp)
    )


def render_change(change: AnnotationRevision) -> outputs.AnnotationChange:
    """Convert one change from a transfer's history or from an event."""
    return outputs.AnnotationChange(
        id=format_id(change.id),
        version=change.version,
        set=dict(change.set),
        remove=list(change.remove),
        redact=change.redact,
        caller=change.asked_by or None,
        booked_at=format_time(change.timestamp),
    )


OPERATIONS: Final = (
    build_operation("POST", "/v1/transfers/{transfer}/annotations", annotate_transfer, 201, own_role="annotate"),
    build_operation("POST", "/v1/transfers/{transfer}/redaction", redact_transfer, 201, own_role="annotate"),
)
