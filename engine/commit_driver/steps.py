"""Sends a packed batch of two-phase commit steps for cross-group transactions to one group's leader.

A step takes effect at most once, however often it is delivered. Retrying is therefore always safe, and the group client
retries until the deadline.
"""

from typing import Final, NamedTuple

from engine.core.cross_group.step_record import StepRecord, encode_steps
from engine.core.cross_group.step_responses import StepResponses, StepResponsesDecodeError, decode_step_responses
from engine.peer.v1.peer_service_pb2 import StepRequest, StepResponse
from engine.rpc.faults import MONEY_MAY_HAVE_MOVED, CallFailed, outcome_unknown
from engine.rpc.groups.group_client import GroupClient
from engine.rpc.tcp_transport.frames import STEP, Metadata
from engine.rpc.wire.steps import prepend_rows

ANY_PLACEMENT: Final = 0
"""Placement epoch that tells a group not to check which version of the account placement the sender used.

It is used for cross-group transactions that a group has already logged, which continue under any placement.
"""


class StepRequestOptions(NamedTuple):
    """The request fields that apply to all two-phase commit steps in a batch sent to one group."""

    caller: Metadata
    placement_epoch: int
    """The version of the account-to-group placement with which the cross-group transactions were planned.

    It is `ANY_PLACEMENT` if a group has already logged them.
    """
    attempt: int = 1
    """The attempt number of the request.

    From attempt 2 on, the group first checks whether it has already logged these two-phase commit steps.
    """


class StepReplies(NamedTuple):
    """A group's response to a batch of two-phase commit steps."""

    answers: StepResponses
    """The group's response to each two-phase commit step, in request order."""
    log_index: int
    """The log index that the responses reflect, or 0 if they report no transaction state.

    The group had applied every reported state by this index.
    """


async def send_steps(
    client: GroupClient, cluster_id: str, record: StepRecord, options: StepRequestOptions, deadline_s: float
) -> StepReplies:
    """Send a batch of two-phase commit steps to a group's leader, and return its response to each step.

    The request is retried until `deadline_s` on the monotonic clock. Raises `CallFailed`. With PLACEMENT_STALE (the
    transactions were planned with an outdated account placement), CLUSTER_DIFFERS, OVERLOADED and similar reasons,
    nothing was logged. If the outcome is unknown, send the same steps again.
    """
    group, step_count = client.group, len(record.steps)
    other_fields = StepRequest(
        cluster_id=cluster_id,
        group=group,
        placement_epoch=options.placement_epoch,
        steps=encode_steps(record),
        attempt=options.attempt,
    )
    request = prepend_rows(record.rows, other_fields)
    response = StepResponse.FromString(await client.call(STEP, request, deadline_s, options.caller))
    try:
        step_responses = decode_step_responses(response.answers)
    except StepResponsesDecodeError as error:
        raise CallFailed(
            outcome_unknown(
                f"group {group} sent a response that cannot be read: {error}; check that all servers run the same "
                f"release; {MONEY_MAY_HAVE_MOVED}"
            )
        ) from error
    if len(step_responses.entries) != step_count:
        message = (
            f"group {group} returned {len(step_responses.entries)} responses for {step_count} two-phase commit "
            f"commands, which is a bug; {MONEY_MAY_HAVE_MOVED}"
        )
        raise CallFailed(outcome_unknown(message))
    return StepReplies(step_responses, response.log_index)
