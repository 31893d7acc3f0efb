"""The reference model of annotations and redactions. It shares no code with the engine's rules."""

from dataclasses import replace
from typing import NamedTuple

from chaos.generator.operations import Annotate, Leg, parse_metadata
from postingengine import AnnotationRevision
from tests.equality.play import name_of
from tests.simulation.groups.wire import CLIENTS

PAIRS_MAX = 20


class Annotations(NamedTuple):
    """What a lookup shows of a transfer's changes."""

    pairs: dict[str, str]
    version: int
    is_redacted: bool


def describe_revision(revision: AnnotationRevision) -> tuple[object, ...]:
    """Return a change from a history or an event in the form of `AnnotationModel.list_changes`."""
    contents = dict(revision.set), "".join(revision.remove), revision.redact
    return name_of(revision.id), revision.version, revision.timestamp, revision.asked_by, *contents


def _hide_texts(change: Annotate) -> Annotate:
    sizes = sorted(len(f"{key}={value}".encode()) for key, value in parse_metadata(change.meta).items())
    return replace(change, meta=repr(sizes), remove="?" * len(change.remove.encode()))


class AnnotationModel:
    """The changes that one group would have decided."""

    def __init__(self) -> None:
        self._first_by_id: dict[str, tuple[Annotate, tuple[str, int]]] = {}
        self.applied: dict[str, list[tuple[Annotate, int]]] = {}
        """The changes that took effect with their times, by transfer."""

    def apply(self, change: Annotate, time_ns: int) -> tuple[str, int]:
        """Decide a change of a stored transfer, and return its outcome and version."""
        if change.id not in self._first_by_id:
            self._first_by_id[change.id] = change, self._decide(change, time_ns)
        first, result = self._first_by_id[change.id]
        if result[0] != "APPLIED" or self.get_state(first.of).is_redacted:  # Nothing stored reveals the texts.
            first, change = _hide_texts(first), _hide_texts(change)
        return result if first == change else ("ID_CONFLICT", 0)

    def _decide(self, change: Annotate, time_ns: int) -> tuple[str, int]:
        pairs, version, is_redacted = self.get_state(change.of)
        if is_redacted and not change.redact:
            return "TRANSFER_REDACTED", version
        if change.version not in (-1, version):
            return "VERSION_DIFFERS", version
        if len(pairs.keys() - {change.remove} | parse_metadata(change.meta).keys()) > PAIRS_MAX:
            return "TOO_LARGE", version
        self.applied.setdefault(change.of, []).append((change, time_ns))
        return "APPLIED", version + 1

    def get_state(self, transfer_id: str) -> Annotations:
        """Return a transfer's current annotations."""
        pairs, changes = {}, [change for change, _ in self.applied.get(transfer_id, ())]
        for change in changes:
            pairs.pop(change.remove, None)
            pairs |= parse_metadata(change.meta)
        is_redacted = any(change.redact for change in changes)
        return Annotations({} if is_redacted else pairs, len(changes), is_redacted)

    def show(self, leg: Leg) -> Leg:
        """Return a transfer's request as reads must show it."""
        return replace(leg, description="", meta="") if self.get_state(leg.id).is_redacted else leg

    def list_redacted(self) -> list[str]:
        """Return the ids of the redacted transfers."""
        return [name for name in self.applied if self.get_state(name).is_redacted]

    def list_changes(self, transfer_id: str) -> list[tuple[object, ...]]:
        """Return the changes that a transfer's history must show."""
        is_redacted, changes = self.get_state(transfer_id).is_redacted, []
        for version, (change, time_ns) in enumerate(self.applied.get(transfer_id, ()), 1):
            contents = ({}, "") if is_redacted else (parse_metadata(change.meta), change.remove)
            changes.append((change.id, version, time_ns, CLIENTS, *contents, change.redact))
        return changes
