"""Sends a packed batch of cross-group transaction steps to one group's leader.

A step takes effect at most once, however often it is delivered. Retrying is therefore always safe, and the group client
retries until the deadline.
"""

from typing import Final, NamedTuple

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, encode_steps
from engine.core.cross_group.step_responses import StepResponses, StepResponsesDecodeError, decode_step_responses
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.faults import CallFailed, outcome_unknown
from engine.rpc.group_client import GroupClient
from engine.rpc.tcp_transport.frames import STEP, Metadata

ANY_PLACEMENT: Final = 0
"""The placement epoch for transactions that a group has already logged.

Such transactions continue under any placement.
"""


class StepRequestOptions(NamedTuple):
    """The request fields that apply to all steps in a batch."""

    caller: Metadata
    placement_epoch: int
    """The placement epoch with which the transactions were planned, or `ANY_PLACEMENT` if a group has already logged
    them.
    """
    attempt: int = 1
    """The attempt number. From attempt 2 on, the group first looks for steps that it has already logged."""


class StepReplies(NamedTuple):
    """A group's response to a batch of steps."""

    answers: StepResponses
    """One response per step, in request order."""
    log_index: int
    """The log index at which all reported states are applied, or 0 if the responses report no state."""


def has_reserve_step(record: StepRecord) -> bool:
    """Return whether the batch contains a RESERVE step. A group that is nearly full rejects such a batch."""
    return bool((record.steps["step"] == Step.RESERVE).any())


async def send_steps(
    client: GroupClient, cluster_id: str, record: StepRecord, options: StepRequestOptions, deadline_s: float
) -> StepReplies:
    """Send steps to a group's leader, retrying until `deadline_s` on the monotonic clock, and return its responses.

    Raises `CallFailed`. With PLACEMENT_STALE (the transactions were planned with an outdated placement),
    CLUSTER_DIFFERS, OVERLOADED and similar reasons, nothing was logged. If the outcome is unknown, send the same steps
    again.
    """
    request = StepRequest(
        cluster_id=cluster_id,
        group=client.group,
        placement_epoch=options.placement_epoch,
        rows=record.rows.tobytes(),
        steps=encode_steps(record),
        attempt=options.attempt,
    )
    data = await client.call(STEP, request.SerializeToString(), deadline_s, options.caller)
    response = StepResponse.FromString(data)
    try:
        answers = decode_step_responses(response.answers)
    except StepResponsesDecodeError as damaged:
        raise CallFailed(
            outcome_unknown(f"group {client.group} sent a response that cannot be read: {damaged}")
        ) from damaged
    if len(answers.entries) != len(record.steps):
        message = f"group {client.group} gave {len(answers.entries)} answers to {len(record.steps)} steps"
        raise CallFailed(outcome_unknown(message))
    return StepReplies(answers, response.log_index)
