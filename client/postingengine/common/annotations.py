"""The rules for a valid change of annotations, which the client and the servers both check."""

from typing import Final, NamedTuple

from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.metadata import metadata_fault
from postingengine.v1 import annotation_pb2

CHANGES_MAX: Final = 1000


class ChangeProblem(NamedTuple):
    """The reason why a change is invalid, in the argument order of `postingengine.common.faults.invalid`."""

    message: str
    field: str
    reason: str


def find_change_problem(change: annotation_pb2.AnnotationChange) -> ChangeProblem | None:
    """Return why a change is invalid, or None if it is valid. The servers apply the same checks."""
    for name, value in (("id", change.id), ("transfer", change.transfer)):
        if len(value) != ID_BYTES or not any(value):
            message = f"{name} must be {ID_BYTES} bytes and not all zeros; got {len(value)} bytes"
            return ChangeProblem(message, name, "ID_LENGTH_INVALID")
    pairs, removed = dict(change.set), dict.fromkeys(change.remove, "")
    for name, values in (("set", pairs), ("remove", removed)):
        if (fault := metadata_fault(values, name)) is not None:
            return ChangeProblem(fault, name, "TEXT_INVALID")
    if both := sorted(pairs.keys() & removed.keys()):
        return ChangeProblem(f"the key {both[0]!r} is both set and removed: choose one", "remove", "REQUEST_INVALID")
    if change.redact and (pairs or removed):
        message = "a redaction removes all annotations, so it cannot set or remove keys: send it alone"
        return ChangeProblem(message, "redact", "REQUEST_INVALID")
    if not (change.redact or pairs or removed):
        return ChangeProblem("the change is empty: set a pair, or remove a key", "set", "REQUEST_INVALID")
    return None
