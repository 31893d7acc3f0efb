"""Sends annotations and redactions, and compares their results and events with the model."""

from collections.abc import Callable
from typing import NamedTuple

from chaos.generator.operations import Annotate, parse_metadata
from engine.rpc.faults import Reason
from postingengine import AnnotationOutcome, EventKind
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotationChange
from tests.checker.caller import Rejected, call
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.lifecycle.events import read_events
from tests.checker.lifecycle.writes import WriteChecker
from tests.checker.model_annotations import describe_revision
from tests.checker.violations import require_equal
from tests.equality.acts import text_of
from tests.equality.play import id_of, name_of


class _Acknowledgement(NamedTuple):
    time_ns: int
    received_ns: int


class AnnotationChecker:
    """Keeps the annotations in the model of `writes` equal to the changes that the cluster has acknowledged."""

    def __init__(self, cluster: Deployment, writes: WriteChecker) -> None:
        self._cluster, self._writes = cluster, writes
        self.acknowledged: dict[Annotate, _Acknowledgement] = {}

    async def check(self, change: Annotate, router: str) -> None:
        """Send a change until it has a final result. Raises `Violation` unless the model agrees with it."""
        model, text = self._writes.model, text_of(change)
        message = AnnotationChange(
            id=id_of(change.id),
            transfer=id_of(change.of),
            set=parse_metadata(change.meta),
            remove=filter(None, [change.remove]),
            expected_version=None if change.version < 0 else change.version,
            redact=change.redact,
        )
        try:
            (result,) = (await call(self._cluster, router, AnnotateTransfersRequest(changes=[message]))).results
        except Rejected as rejection:
            observed = rejection.fault.reason, change.of in model.transfers
            require_equal("rejected annotation", {text: observed}, {text: (Reason.TRANSFER_NOT_FOUND, False)})
            return
        require_equal("annotated transfer", {text: True}, {text: change.of in model.transfers})
        outcome = AnnotationOutcome(result.outcome).name, result.version
        require_equal("annotation", {text: outcome}, {text: model.annotations.apply(change, result.timestamp)})
        if (first := self.acknowledged.get(change)) and first.time_ns:
            require_equal(
                "retried annotation", {text: (result.timestamp, result.replayed)}, {text: (first.time_ns, True)}
            )
        self.acknowledged.setdefault(change, _Acknowledgement(result.timestamp, self._cluster.now_ns()))

    async def rewind(self, backup_ns: int, choose_router: Callable[[], str]) -> None:
        """Fill the model that a restore has rebuilt, and resend the changes that the restore may have lost."""
        earlier, self.acknowledged = self.acknowledged, {}
        for change, first in earlier.items():
            if first.received_ns <= backup_ns:
                self._writes.model.annotations.apply(change, first.time_ns)
                self.acknowledged[change] = first
            else:
                await self.check(change, choose_router())

    async def check_events(self) -> None:
        """Require one event per applied annotation change, and an event from every group per redacted transfer."""
        if not self.acknowledged:
            return
        model, kinds = self._writes.model.annotations, (EventKind.ANNOTATE, EventKind.REDACT)
        events = [event for batch in await read_events(self._cluster, kinds=kinds) for event in batch]
        observed = {name: [] for name in model.applied}
        for event in events:
            if event.kind is EventKind.ANNOTATE:
                observed.setdefault(name_of(event.followed), []).append(describe_revision(event.annotation))
        expected = {name: [change for change in model.list_changes(name) if not change[-1]] for name in model.applied}
        require_equal("annotation events", observed, expected)
        redactions = {(name_of(event.followed), event.group) for event in events if event.kind is EventKind.REDACT}
        require_equal("redaction events", {name for name, _ in redactions}, set(model.list_redacted()))
        first_groups = range(self._cluster.shape.layout.groups)
        missing = {(name, group) for name in model.list_redacted() for group in first_groups} - redactions
        require_equal("missing redaction events", missing, set())
