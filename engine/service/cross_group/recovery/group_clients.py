"""The recovery worker's clients: RPC to the leaders of other groups, and direct calls to its own group."""

import asyncio
from contextlib import nullcontext
from typing import Final, cast

from engine.config import group_config
from engine.core.cross_group.step_record import decode_steps
from engine.core.cross_group.step_responses import encode_step_responses
from engine.exit_codes import EngineStopped
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.faults import CallFailed, Fault, Reason, deadline_passed, unavailable
from engine.rpc.groups.group_client import CALLER_KEY, PLAN_FLAGS_KEY, GroupClient, LeaderResponse, create_group_client
from engine.rpc.groups.outages import OutageDetector
from engine.rpc.tcp_transport.frames import MessageParts, Metadata, join_parts
from engine.service.background_tasks import EndlessTask
from engine.service.cross_group.recovery.step_sender import RecoveryStepSender
from engine.service.cross_group.transaction_steps import handle_steps
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica

ADDRESS_REFRESH_INTERVAL_S: Final = 60.0
"""Interval between refreshes of each group's replica addresses, so that replicas can move one at a time without being
lost.
"""


class _OwnGroupClient:
    """The part of `GroupClient` that a lane needs for plain Step requests, served by this replica."""

    expect_prompt_response = nullcontext

    def __init__(self, replica: Replica) -> None:
        self.group, self._replica = replica.identity.group, replica
        self.round_time = replica.pipeline.turns.round_time

    def build_timeout_fault(self) -> Fault:
        """Return the fault of a step that has waited in the lane until its deadline."""
        return deadline_passed("the deadline passed before the step was sent; the recovery worker repeats it")

    def start_request(self, *_: object) -> None:
        """Decline, so that the lane calls `request`."""

    async def request(
        self, _method: str, message: MessageParts, deadline_s: float, metadata: Metadata, _call: None
    ) -> LeaderResponse:
        """Apply the steps of a serialized `StepRequest`. Raises `CallFailed`."""
        request = StepRequest.FromString(join_parts(message))
        steps = decode_steps(request.rows, request.steps)
        headers = dict(metadata)
        caller = Caller(str(headers[CALLER_KEY]), request.attempt, plan_flags=int(headers.get(PLAN_FLAGS_KEY, 0)))
        result = await handle_steps(self._replica, steps, caller, deadline_s, check_stored_first=True)
        return LeaderResponse(StepResponse(answers=encode_step_responses(result.answers)).SerializeToString(), False)


class PeerGroupClients(EndlessTask):
    """Holds one RPC client per group for two-phase commit steps and clock readings. Connections open on first use."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(self._refresh_addresses, "keeping track of the other groups' replicas")
        self._replica = replica
        self._clients: dict[int, GroupClient] = {}
        replica.clock_exchange.connect(self.client)
        replica.annotations.connect(self.client)
        replica.key_exchange.connect(self.client)

    def create_step_sender(self) -> RecoveryStepSender:
        """Return a sender that reaches this replica directly, and other groups through these clients."""
        replica, own_client = self._replica, cast(GroupClient, _OwnGroupClient(self._replica))
        return RecoveryStepSender(
            own_client.group,
            replica.identity.config.cluster_id,
            lambda group: own_client if group == own_client.group else self.client(group),
            lambda keys: replica.applier.run(
                lambda: replica.machine.store.texts.read_stored_values(keys, has_placeholders=False)
            ),
        )

    def client(self, group: int) -> GroupClient:
        """Return the client for a group's leader. Raises `CallFailed` if cluster.yml has no such group."""
        if group not in self._clients:
            try:
                section = group_config(self._replica.identity.config, group)
            except EngineStopped as error:
                raise CallFailed(unavailable(Reason.GROUP_UNKNOWN, str(error))) from error
            identity = self._replica.identity
            self._clients[group] = create_group_client(identity.config, section, identity.security)
            self._clients[group].detect_outages(withholds_requests=False)
        return self._clients[group]

    def list_outages(self) -> list[OutageDetector]:
        """Return the detectors of the groups that are down."""
        return [client.outage for client in self._clients.values() if client.outage.is_down]

    async def _refresh_addresses(self) -> None:
        """Refresh the replica addresses of other groups, including groups that receive no requests."""
        while True:
            await asyncio.sleep(ADDRESS_REFRESH_INTERVAL_S)
            for group in self._replica.identity.other_groups:
                await self.client(group).refresh_addresses()

    async def close(self) -> None:
        """Close every connection."""
        await asyncio.gather(*(client.close() for client in self._clients.values()))
