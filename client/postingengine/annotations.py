"""Types for annotations, which are the changeable pairs of a stored transfer, and for a transfer's redaction."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from postingengine.common.annotations import CHANGES_MAX, find_change_problem
from postingengine.common.faults import InvalidItem, invalid, wrong_type
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import Id, as_id
from postingengine.common.metadata import NO_METADATA, Metadata, check_metadata
from postingengine.ids import new_id
from postingengine.messages import whole
from postingengine.metadata import decode_metadata
from postingengine.v1 import annotation_pb2

VERSION_MAX: Final = (1 << 32) - 1


class AnnotationOutcome(IntEnum):
    """The permanent outcome of an `AnnotationChange`."""

    APPLIED = 1
    """The change took effect."""
    VERSION_DIFFERS = 2
    """The transfer's version is not `expected_version`. Read the transfer again, and send a change with a new id."""
    TOO_LARGE = 3
    """The transfer's annotations would exceed 20 pairs or 1024 bytes."""
    TRANSFER_REDACTED = 4
    """The transfer is redacted, so it accepts no annotations."""
    ID_CONFLICT = 5
    """The id belongs to a change with other contents, which keeps its outcome."""


@dataclass(frozen=True, slots=True)
class AnnotationChange:
    """A change of a stored transfer that moves no money: new annotations, or a redaction."""

    transfer: Id
    """Id of the transfer."""
    set: Mapping[str, str] = NO_METADATA
    """The pairs to add or replace, with the limits of metadata. Other pairs stay."""
    remove: Iterable[str] = ()
    """The keys to remove. They need not exist."""
    expected_version: int | None = None
    """The `annotations_version` that the transfer must still have, or None for any version."""
    redact: bool = False
    """Whether to remove the transfer's description, metadata and annotations permanently from all reads."""
    id: Id = field(default_factory=new_id)
    """The idempotency key of the change."""

    def __post_init__(self) -> None:
        """Copy the keys of an iterator, so that a retry sends the same change."""
        if isinstance(self.remove, Iterable) and not isinstance(self.remove, str):
            object.__setattr__(self, "remove", tuple(self.remove))


class AnnotationResult(NamedTuple):
    """The outcome of one `AnnotationChange`."""

    id: IdBytes
    """Id of the change."""
    outcome: AnnotationOutcome
    """Whether the change took effect, or why it was refused."""
    version: int
    """The transfer's `annotations_version` right after the change was applied or refused; 0 for ID_CONFLICT."""
    timestamp: int
    """Time of the outcome in nanoseconds since the Unix epoch; 0 for ID_CONFLICT."""
    replayed: bool
    """Whether this is the stored outcome of an earlier, identical change."""

    @property
    def applied(self) -> bool:
        """Whether the change took effect, now or in an earlier attempt."""
        return self.outcome is AnnotationOutcome.APPLIED


class AnnotationRevision(NamedTuple):
    """An `AnnotationChange` that took effect, as a transfer's history and its events report it."""

    id: IdBytes
    """Id of the change."""
    version: int
    """The transfer's `annotations_version` after the change, from 1."""
    timestamp: int
    """Time of the change in nanoseconds since the Unix epoch."""
    asked_by: str
    """Name of the caller, or a network address if the cluster is not secure."""
    set: Metadata
    """The pairs that the change set. Empty if the transfer is redacted by now."""
    remove: tuple[str, ...]
    """The keys that the change removed. Empty if the transfer is redacted by now."""
    redact: bool
    """Whether the change redacted the transfer."""


def encode_annotation_changes(changes: Iterable[AnnotationChange]) -> annotation_pb2.AnnotateTransfersRequest:
    """Build the request for some changes. Raises `InvalidItem`."""
    request = annotation_pb2.AnnotateTransfersRequest()
    for item, change in enumerate(changes):
        try:
            request.changes.append(_encode_change(change))
        except InvalidItem as fault:
            fault.of_item(item)
            raise
    if not 1 <= (count := len(request.changes)) <= CHANGES_MAX:
        reason = "BATCH_TOO_LARGE" if count else "BATCH_EMPTY"
        raise invalid(f"a call must have 1 to {CHANGES_MAX} changes, not {count}", "changes", reason)
    return request


def _encode_change(change: AnnotationChange) -> annotation_pb2.AnnotationChange:
    if not isinstance(change, AnnotationChange):
        raise wrong_type(f"each change must be an AnnotationChange; got a {type(change).__name__}", "changes")
    if not isinstance(change.remove, tuple) or not all(isinstance(key, str) for key in change.remove):
        raise wrong_type(f"remove must be a list of keys, such as ['dispute']; got {change.remove!r}", "remove")
    version = change.expected_version
    message = annotation_pb2.AnnotationChange(
        id=as_id(change.id, "id"),
        transfer=as_id(change.transfer, "transfer"),
        set=check_metadata(change.set, "set"),
        remove=list(check_metadata(dict.fromkeys(change.remove, ""), "remove")),
        expected_version=None if version is None else whole(version, "expected_version", VERSION_MAX),
        redact=change.redact,
    )
    if (problem := find_change_problem(message)) is not None:
        raise invalid(*problem)
    return message


def decode_annotation_result(change_id: bytes, result: annotation_pb2.AnnotationResult) -> AnnotationResult:
    """Decode the result of the change with the id `change_id`."""
    outcome = AnnotationOutcome(result.outcome)
    return AnnotationResult(IdBytes(change_id), outcome, result.version, result.timestamp, result.replayed)


def decode_annotation_revision(revision: annotation_pb2.AnnotationRevision) -> AnnotationRevision:
    """Decode one change from a transfer's history or from an event."""
    return AnnotationRevision(
        IdBytes(revision.id),
        revision.version,
        revision.timestamp,
        revision.asked_by,
        decode_metadata(revision.set),
        tuple(revision.remove),
        revision.redact,
    )
