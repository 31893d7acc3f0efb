"""Explains the refusals of annotation changes and redactions, for the command line and the gateway."""

from typing import Final

from postingengine import AnnotationOutcome, AnnotationResult

_REFUSALS: Final = {
    AnnotationOutcome.VERSION_DIFFERS: (
        "the transfer's annotations have version {version}: read them again, and send a change with a new id"
    ),
    AnnotationOutcome.TOO_LARGE: (
        "the transfer's annotations would exceed 20 pairs or 1024 bytes: remove some keys in a change with a new id"
    ),
    AnnotationOutcome.TRANSFER_REDACTED: "the transfer is redacted, so it accepts no more annotations",
    AnnotationOutcome.ID_CONFLICT: "the id belongs to a change with other contents: use a new id for a new change",
}


def explain_refusal(result: AnnotationResult) -> str:
    """Return why a change was not applied, and what to do."""
    return _REFUSALS[result.outcome].format(version=result.version)
