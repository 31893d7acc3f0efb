"""A group client that records a span for each traced request."""

from collections.abc import Sequence
from typing import Final

import grpc

from engine.core.cross_group.runs.request import decode_runs
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import decode_steps, is_run_payload
from engine.core.formats.records import as_words
from engine.peer.v1.peer_service_pb2 import StepRequest
from engine.rpc.groups.group_client import GroupClient, LeaderResponse
from engine.rpc.tcp_transport.client import FailedCall, ReplicaConnectionPool, StartedCall
from engine.rpc.tcp_transport.frames import STEP, MessageParts, Metadata, join_parts
from engine.telemetry.tracing import Tracing, get_traceparent

GROUP_ATTRIBUTE: Final = "postingengine.group"
STEPS_ATTRIBUTE: Final = "postingengine.steps"
"""Span attribute that lists the two-phase commit steps in a request, such as reserve, decide and commit."""


class TracedGroupClient(GroupClient):
    """A `GroupClient` that records a span for each traced request. It is used when tracing is on."""

    def __init__(
        self,
        tracing: Tracing,
        group: int,
        addresses: Sequence[str],
        links: ReplicaConnectionPool | None = None,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        """Create a group client that reports its spans to `tracing`."""
        super().__init__(group, addresses, links, credentials)
        self._tracing = tracing

    def can_send_frames(self, metadata: Metadata) -> bool:
        """Return False for a traced read, because its span must cover only that read."""
        return not get_traceparent(metadata) and super().can_send_frames(metadata)

    def start_request(
        self, method: str, request: MessageParts, deadline_s: float, metadata: Metadata
    ) -> StartedCall | None:
        """Return None for a traced write, because only `request` records a span."""
        return None if get_traceparent(metadata) else super().start_request(method, request, deadline_s, metadata)

    async def request(
        self,
        method: str,
        request: MessageParts,
        deadline_s: float,
        metadata: Metadata = (),
        started: StartedCall | FailedCall | None = None,
    ) -> LeaderResponse:
        """Send a request to the leader, inside a span if the request's metadata carries a trace."""
        if started is not None or not get_traceparent(metadata):
            return await super().request(method, request, deadline_s, metadata, started)
        attributes: dict[str, str | int] = {GROUP_ATTRIBUTE: self.group}
        if method == STEP:
            attributes[STEPS_ATTRIBUTE] = format_step_names(join_parts(request))

        return await self._tracing.send_traced(
            method,
            metadata,
            attributes,
            lambda span_metadata: GroupClient.request(self, method, request, deadline_s, span_metadata),
        )


def format_step_names(request: bytes) -> str:
    """Return the distinct names of the two-phase commit steps in a serialized `StepRequest`, separated by commas."""
    step_request = StepRequest.FromString(request)
    if is_run_payload(step_request.steps):
        steps = decode_runs(as_words(step_request.rows), step_request.steps).step_kinds
    else:
        steps = frozenset(decode_steps(step_request.rows, step_request.steps).steps["step"].tolist())
    return ", ".join(Step(step).name.lower() for step in sorted(steps))
