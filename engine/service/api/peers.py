"""PeerService of a node: steps of cross-group transactions from routers and from other groups' recovery workers, and
the buckets of split accounts."""

from typing import Final, TypeAlias

from engine.core.cross_group.step_record import StepRecord, StepsDamaged, decode_steps
from engine.core.cross_group.step_responses import encode_answers
from engine.core.records import RECORD_BYTES
from engine.peer.v1.peer_service_pb2 import (
    ChangeLedgersRequest,
    ChangeLedgersResponse,
    FindIdsRequest,
    FindIdsResponse,
    KeepTextsRequest,
    KeepTextsResponse,
    MakeBucketsRequest,
    MakeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
    ReadReusedIdsRequest,
    ReadReusedIdsResponse,
    StepRequest,
    StepResponse,
)
from engine.rpc.batch import attempt_of
from engine.rpc.faults import FAILED_PRECONDITION, CallFailed, Fault, Reason, invalid
from engine.rpc.server import Context, deadline_s
from engine.rpc.steps import ANY_PLACEMENT
from engine.rpc.texts import read_texts
from engine.service.api.buckets import Directory, make_buckets, read_buckets
from engine.service.api.callers import identity_of, require_epoch, sender_of
from engine.service.api.ledgers import change_ledgers
from engine.service.api.transaction_steps import require_sound, step
from engine.service.replica import Replica
from engine.service.reused_ids.worker import find_ids
from engine.service.writing.step_queue import LoneStep, read_lone_step
from engine.service.writing.submission import Caller

_Request: TypeAlias = (
    StepRequest
    | MakeBucketsRequest
    | ReadBucketsRequest
    | FindIdsRequest
    | ReadReusedIdsRequest
    | KeepTextsRequest
    | ChangeLedgersRequest
)

STEPS_MAX: Final = 8190
"""Steps of one call, as many as a batch has transfers."""


class PeerServicer:
    """Takes steps for one group."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._directory = Directory()
        self._default_s = replica.place.config.limits.post_deadline_ms_default / 1000

    async def Step(self, request: StepRequest, context: Context) -> StepResponse:  # noqa: N802 - the contract's name
        """Check the sender and its placement, then log the steps."""
        self._require_same_cluster(request)
        if request.placement_epoch != ANY_PLACEMENT:
            require_epoch(request.placement_epoch, self._replica)
        steps: StepRecord | LoneStep | None = (
            None if request.attempt > 1 else read_lone_step(request.rows, request.steps, request.group)
        )
        if steps is None:
            record = _decoded(request)
            steps = record._replace(compact=require_sound(record, request.group))
        epoch = None if request.placement_epoch == ANY_PLACEMENT else request.placement_epoch
        caller = Caller(identity_of(context), attempt_of(request.attempt), epoch=epoch)
        until_s = deadline_s(context, self._default_s)
        stepped = await step(self._replica, steps, caller, until_s, looks_first=request.attempt > 1)
        return StepResponse(answers=encode_answers(stepped.answers), log_index=stepped.log_index)

    async def MakeBuckets(self, request: MakeBucketsRequest, context: Context) -> MakeBucketsResponse:  # noqa: N802
        """Make buckets through the log."""
        self._require_same_cluster(request)
        caller = Caller(identity_of(context), attempt_of(request.attempt), epoch=sender_of(context).epoch)
        until_s = deadline_s(context, self._default_s)
        made = await make_buckets(self._replica, request.rows, caller, until_s, not_before_ns=request.not_before)
        results = made.results[:: len(made.results) * RECORD_BYTES // len(request.rows)]  # some were sent twice
        return MakeBucketsResponse(results=results.tobytes(), log_index=made.log_index)

    async def ReadBuckets(self, request: ReadBucketsRequest, context: Context) -> ReadBucketsResponse:  # noqa: N802
        """Read buckets, as of a moment within this call."""
        self._require_same_cluster(request)
        until_s = deadline_s(context, self._default_s)
        return await read_buckets(self._replica, self._directory, request, until_s)

    async def FindIds(self, request: FindIdsRequest, context: Context) -> FindIdsResponse:  # noqa: N802
        """Look for ids, as of a moment within this call, beside the apply thread."""
        self._require_same_cluster(request)
        found = await find_ids(self._replica, request.ids, deadline_s(context, self._default_s))
        return FindIdsResponse(indexes=found.tolist())

    async def ReadReusedIds(self, request: ReadReusedIdsRequest, _: Context) -> ReadReusedIdsResponse:  # noqa: N802
        """Tell a follower what this leader found."""
        self._require_same_cluster(request)
        if not self._replica.is_leader:
            raise CallFailed(self._replica.not_leading())
        return self._replica.reused_ids.said

    async def KeepTexts(self, request: KeepTextsRequest, context: Context) -> KeepTextsResponse:  # noqa: N802
        """Make texts known through the log."""
        self._require_same_cluster(request)
        until_s = deadline_s(context, self._default_s)
        await self._replica.keep_texts(read_texts(request.texts), until_s, frees=request.frees)
        return KeepTextsResponse()

    async def ChangeLedgers(self, request: ChangeLedgersRequest, context: Context) -> ChangeLedgersResponse:  # noqa: N802
        """Change a ledger through the log."""
        self._require_same_cluster(request)
        epoch, until_s = sender_of(context).epoch, deadline_s(context, self._default_s)
        return await change_ledgers(self._replica, request, identity_of(context), until_s, epoch)

    def _require_same_cluster(self, request: _Request) -> None:
        place = self._replica.place
        if request.cluster_id != place.config.cluster_id:
            raise CallFailed(_elsewhere(f"this call is for cluster {request.cluster_id}, not of this one"))
        if request.group != place.group:
            raise CallFailed(_elsewhere(f"this node serves group {place.group}, not group {request.group}"))


def _decoded(request: StepRequest) -> StepRecord:
    try:
        record = decode_steps(request.rows, request.steps)
    except StepsDamaged as damaged:
        raise CallFailed(invalid(Reason.STEPS_UNREADABLE, str(damaged), field="steps")) from damaged
    if not 1 <= len(record.steps) <= STEPS_MAX:
        message = f"a call carries 1 to {STEPS_MAX} steps, not {len(record.steps)}; split it"
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE if len(record.steps) else Reason.BATCH_EMPTY, message))
    return record


def _elsewhere(message: str) -> Fault:
    return Fault(FAILED_PRECONDITION, Reason.CLUSTER_DIFFERS, f"{message}; compare the cluster.yml of both")
