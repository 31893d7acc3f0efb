"""A group's client that makes a span of each request that belongs to a trace."""

from collections.abc import Sequence
from typing import Final

import grpc

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import decode_steps
from engine.peer.v1.peer_service_pb2 import StepRequest
from engine.rpc.group_client import Answer, GroupClient
from engine.rpc.process.tracing import Tracing, traceparent_in
from engine.rpc.tcp_transport.client import Links
from engine.rpc.tcp_transport.frames import STEP, Metadata

GROUP: Final = "postingengine.group"
STEPS: Final = "postingengine.steps"
"""What is done for transfers between groups: reserve, decide, commit."""


class TracedGroupClient(GroupClient):
    """Used where tracing is on."""

    def __init__(
        self,
        tracing: Tracing,
        group: int,
        addresses: Sequence[str],
        links: Links | None = None,
        credentials: grpc.ChannelCredentials | None = None,
    ) -> None:
        """As `GroupClient`."""
        super().__init__(group, addresses, links, credentials)
        self._tracing = tracing

    async def ask(self, method: str, request: bytes, deadline_s: float, metadata: Metadata = ()) -> Answer:
        """As `GroupClient.ask`."""
        if not traceparent_in(metadata):
            return await super().ask(method, request, deadline_s, metadata)
        attributes: dict[str, str | int] = {GROUP: self.group}
        if method == STEP:
            attributes[STEPS] = steps_in(request)

        return await self._tracing.calling(
            method, metadata, attributes, lambda told: GroupClient.ask(self, method, request, deadline_s, told)
        )


def steps_in(request: bytes) -> str:
    """Name the steps of a request, each once."""
    asked = StepRequest.FromString(request)
    steps = decode_steps(asked.rows, asked.steps).steps["step"]
    return ", ".join(Step(step).name.lower() for step in sorted(set(steps.tolist())))
