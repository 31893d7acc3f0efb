"""Steps of cross-group transactions on the wire: sending a packed batch of them to one group's leader.

A step takes effect at most once, however often it comes: sending again is always safe, and the group's client
does so until the deadline.
"""

from typing import Final, NamedTuple

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord, encode_steps
from engine.core.cross_group.step_responses import AnswersDamaged, StepAnswers, decode_answers
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.faults import CallFailed, fate_unknown
from engine.rpc.group_client import GroupClient
from engine.rpc.tcp_transport.frames import STEP, Metadata

ANY_PLACEMENT: Final = 0
"""The placement epoch of chains that some group has on record: they go on under whatever placement."""


class SentAs(NamedTuple):
    """What one request says of all its steps."""

    caller: Metadata
    placement_epoch: int
    """By which the chains were laid out; `ANY_PLACEMENT` where some group has them on record."""
    attempt: int = 1
    """From 2 on the group first looks what it has on record."""


class Replies(NamedTuple):
    """What a group answered to steps."""

    answers: StepAnswers
    """One for each step, in order."""
    log_index: int
    """At which all is applied that the answers tell; 0 if they tell no state."""


def reserves(record: StepRecord) -> bool:
    """Whether one of some steps is to reserve something, so that a nearly full group takes none of them."""
    return bool((record.steps["step"] == Step.RESERVE).any())


async def send_steps(
    client: GroupClient, cluster_id: str, record: StepRecord, sent_as: SentAs, deadline_s: float
) -> Replies:
    """Send steps to a group's leader, and again until `deadline_s`, on the monotonic clock; return its answers.

    Raises `CallFailed`: PLACEMENT_STALE where the chains were laid out by an old placement, CLUSTER_DIFFERS,
    OVERLOADED and the like with nothing logged, or that the fate is unknown; then send the same again.
    """
    request = StepRequest(
        cluster_id=cluster_id,
        group=client.group,
        placement_epoch=sent_as.placement_epoch,
        rows=record.rows.tobytes(),
        steps=encode_steps(record),
        attempt=sent_as.attempt,
    )
    data = await client.call(STEP, request.SerializeToString(), deadline_s, sent_as.caller)
    response = StepResponse.FromString(data)
    try:
        answers = decode_answers(response.answers)
    except AnswersDamaged as damaged:
        raise CallFailed(fate_unknown(f"group {client.group} answered what cannot be read: {damaged}")) from damaged
    if len(answers.answers) != len(record.steps):
        words = f"group {client.group} gave {len(answers.answers)} answers to {len(record.steps)} steps"
        raise CallFailed(fate_unknown(words))
    return Replies(answers, response.log_index)
