"""Sends the step of a single cross-group transfer at once, if no other step to the same group could share its request.

`StepSender` queues steps and sends them from a task of its own, so that concurrent calls share requests. On a quiet
router that only adds latency, twice per transfer. The request on the wire is the same on both paths.
"""

from functools import lru_cache, partial
from typing import Final

from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.group_client import GroupClient
from engine.rpc.message_parts import encode_field_header
from engine.rpc.steps import StepRequestOptions, send_runs, send_steps
from engine.rpc.tcp_transport.client import StartedCall
from engine.rpc.tcp_transport.frames import STEP
from router.posting.step_sender import DEADLINE_MARGIN_S, StepSender, send_to_group

BUSY_S: Final = 0.05
"""After steps have overlapped, all steps are queued for this long, because they are then likely to share requests."""
ENVELOPES_MAX: Final = 1024
"""Size of the cache of encoded request fields. Each group usually needs two entries."""


class ImmediateStepSender(StepSender):
    """A step sender that can also bypass its queue."""

    def __init__(self, client: GroupClient, cluster_id: str) -> None:
        """Create an idle sender for the group of `client`."""
        send = partial(send_to_group, send_steps, client, cluster_id)
        super().__init__(client.group, send, partial(send_to_group, send_runs, client, cluster_id))
        self._client, self._cluster_id = client, cluster_id
        self._is_sending, self._busy_until_s = False, 0.0
        self.started_calls: dict[tuple[bytes, int], StartedCall] = {}
        """The calls of `start_now` that the short path has handed over, by the digest and the kind of their step."""

    def is_quiet(self, now_s: float) -> bool:
        """Return whether `send_now` should be used for the next step. `now_s` is on the event loop's clock."""
        if self._is_sending or self._new_requests or self._new_queue:
            self._busy_until_s = now_s + BUSY_S
        return now_s >= self._busy_until_s and not self._continuation_queue

    async def send_now(
        self, row: bytes, payload: bytes, sent_as: StepRequestOptions, deadline_s: float, started: StartedCall | None
    ) -> StepResponse:
        """Send one encoded step with its transfer, and return the group's response. Raises `CallFailed`.

        `started` is the first attempt, if `start_now` has already sent it.
        """
        request, until_s = self._encode_request(row, payload, sent_as), deadline_s - DEADLINE_MARGIN_S
        self._is_sending = True
        try:
            with self._client.expect_prompt_response():
                response = await self._client.request(STEP, request, until_s, sent_as.caller, started)
        finally:
            self._is_sending = False
        return StepResponse.FromString(response.data)

    def start_now(
        self, row: bytes, payload: bytes, sent_as: StepRequestOptions, deadline_s: float
    ) -> StartedCall | None:
        """Send the request of `send_now` without waiting, or return None if the leader is not connected.

        Call `end_now` after the call has ended, or before handing it over.
        """
        request = self._encode_request(row, payload, sent_as)
        call = self._client.start_request(STEP, request, deadline_s - DEADLINE_MARGIN_S, sent_as.caller)
        self._is_sending |= call is not None
        return call

    def end_now(self, call: StartedCall) -> None:
        """Stop the callback of a call that `start_now` has sent."""
        self._is_sending, call.on_end = False, None

    def _encode_request(self, row: bytes, payload: bytes, sent_as: StepRequestOptions) -> bytes:
        _, epoch, attempt = sent_as
        head, middle, tail = _encode_envelope(self._cluster_id, self.group, epoch, attempt, len(row), len(payload))
        return b"".join((head, row, middle, payload, tail))


@lru_cache(ENVELOPES_MAX)
def _encode_envelope(
    cluster_id: str, group: int, epoch: int, attempt: int, row_bytes: int, payload_bytes: int
) -> tuple[bytes, bytes, bytes]:
    """Return the parts of a serialized `StepRequest` before its rows, before its steps and after its steps."""
    head = StepRequest(cluster_id=cluster_id, group=group, placement_epoch=epoch).SerializeToString()
    return (
        head + encode_field_header(StepRequest.ROWS_FIELD_NUMBER, row_bytes),
        encode_field_header(StepRequest.STEPS_FIELD_NUMBER, payload_bytes),
        StepRequest(attempt=attempt).SerializeToString(),
    )
