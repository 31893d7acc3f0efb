"""A node's PeerService, which serves routers and other groups: two-phase commit steps, buckets of split accounts, id
lookups and settings changes.
"""

from typing import Final

import msgspec
import numpy as np

from engine.core.bounds import ID_BYTES
from engine.core.formats.records import RECORD_BYTES
from engine.messages.batch import clamp_attempt
from engine.messages.opaque_keys import LOOKUP_IDS_MAX
from engine.messages.texts import read_texts
from engine.peer.v1.peer_service_pb2 import (
    ChangeLedgersRequest,
    ChangeLedgersResponse,
    ChangeProposalsRequest,
    ChangeProposalsResponse,
    ClaimIdsRequest,
    ClaimIdsResponse,
    ExchangeClocksRequest,
    ExchangeClocksResponse,
    FindIdsRequest,
    FindIdsResponse,
    KeepTextsRequest,
    KeepTextsResponse,
    LogAnnotationsRequest,
    LogAnnotationsResponse,
    LogPaymentsRequest,
    LogPaymentsResponse,
    MakeBucketsRequest,
    MakeBucketsResponse,
    MergeBucketsRequest,
    MergeBucketsResponse,
    ReadBucketsRequest,
    ReadBucketsResponse,
    ReadCallersRequest,
    ReadCallersResponse,
    ReadPaymentsRequest,
    ReadPaymentsResponse,
    ReadReusedIdsRequest,
    ReadReusedIdsResponse,
    ReadSnapshotRequest,
    ReadSnapshotResponse,
    ReadTextKeysRequest,
    ReadTextKeysResponse,
    SumAccountsRequest,
    SumAccountsResponse,
)
from engine.rpc.faults import CallFailed, unreadable
from engine.rpc.grpc.server import Context, deadline_s
from engine.service.api.ledgers import change_ledgers
from engine.service.api.proposals import change_proposals
from engine.service.api.step_requests import StepRequestHandler
from engine.service.callers import (
    AddressedRequest,
    caller_identity,
    parse_request_metadata,
    require_same_group,
)
from engine.service.cross_group.id_claims import log_claims
from engine.service.cross_group.reused_ids.worker import find_ids
from engine.service.payments.own_group import OwnGroup
from engine.service.pipeline.transfers import view_results
from engine.service.pipeline.write import Caller
from engine.service.reading.account_sums import AccountSumReader
from engine.service.reading.stored_keys import read_stored_keys
from engine.service.reading.transfer_callers import read_transfer_callers
from engine.service.replica import Replica
from engine.service.resharding.source_snapshot import SnapshotExporter
from engine.service.split.buckets import BucketIndex, make_buckets, merge_buckets, rank_buckets, read_buckets
from postingengine.v1.types_pb2 import Consistency

RAW_PEER_METHODS: Final = frozenset({"Step"})


class PeerServicer:
    """Serves PeerService, the cluster's internal API, for one group."""

    def __init__(
        self, replica: Replica, sums: AccountSumReader, payments: OwnGroup, exporter: SnapshotExporter | None = None
    ) -> None:
        self._replica, self._sums, self.payments, self._exporter = replica, sums, payments, exporter
        self._directory, self.steps = BucketIndex(), StepRequestHandler(replica)
        self._default_timeout_s = replica.identity.config.limits.post_deadline_ms_default / 1000

    async def Step(self, data: bytes, context: Context) -> bytes:  # noqa: N802 - the contract's name
        """Log and apply ordinary steps or runs, or serve the parts of a combined request.

        The method takes and returns serialized messages, so that the rows of a request need not be copied.
        """
        return await self.steps.serve(data, context, deadline_s(context, self._default_timeout_s))

    async def MakeBuckets(self, request: MakeBucketsRequest, context: Context) -> MakeBucketsResponse:  # noqa: N802
        """Create buckets of split accounts through the log."""
        deadline = self._accept(request, context)
        caller = Caller(
            caller_identity(context), clamp_attempt(request.attempt), epoch=parse_request_metadata(context).epoch
        )
        write = await make_buckets(self._replica, request.rows, caller, deadline, not_before_ns=request.not_before)
        if request.ranks:
            await rank_buckets(self._replica, request.rows, request.ranks, caller, deadline)
        # after a cutover, each row is logged twice
        results = view_results(write)[:: write.count * RECORD_BYTES // len(request.rows)]
        return MakeBucketsResponse(results=results.tobytes(), log_index=write.log_index)

    async def ReadBuckets(self, request: ReadBucketsRequest, context: Context) -> ReadBucketsResponse:  # noqa: N802
        """Read this group's buckets (its parts of split accounts) with linearizable consistency."""
        deadline = self._accept(request, context)
        return await read_buckets(self._replica, self._directory, request, deadline)

    async def MergeBuckets(self, request: MergeBucketsRequest, context: Context) -> MergeBucketsResponse:  # noqa: N802
        """Move the money of a split account's other buckets to this group."""
        deadline = self._accept(request, context)
        return await merge_buckets(self._replica, request.account, deadline)

    async def SumAccounts(self, request: SumAccountsRequest, context: Context) -> SumAccountsResponse:  # noqa: N802
        """Add up this group's accounts for a router's GetTotals."""
        deadline = self._accept(request, context)
        return await self._sums.sum_accounts(request, deadline)

    async def ReadCallers(self, request: ReadCallersRequest, context: Context) -> ReadCallersResponse:  # noqa: N802
        """Read which callers sent stored transfers."""
        deadline = self._accept(request, context)
        return await read_transfer_callers(self._replica, request, deadline)

    async def ExchangeClocks(self, request: ExchangeClocksRequest, _: Context) -> ExchangeClocksResponse:  # noqa: N802
        """Record the clock reading of another group's leader, and return this leader's."""
        self._require_same_cluster(request)
        return self._replica.clock_exchange.respond(request)

    async def FindIds(self, request: FindIdsRequest, context: Context) -> FindIdsResponse:  # noqa: N802
        """Look up which ids this group has on record, with linearizable consistency and off the apply thread."""
        deadline = self._accept(request, context)
        indexes = await find_ids(self._replica, request.ids, deadline)
        return FindIdsResponse(indexes=indexes.tolist())

    async def ReadReusedIds(self, request: ReadReusedIdsRequest, _: Context) -> ReadReusedIdsResponse:  # noqa: N802
        """Return the leader's list of ids under which this group and another group posted different transfers.

        Followers call this to keep their copy of the list current.
        """
        self._require_same_cluster(request)
        self._replica.require_leader()
        return self._replica.reused_ids.report

    async def ClaimIds(self, request: ClaimIdsRequest, context: Context) -> ClaimIdsResponse:  # noqa: N802
        """Log id claims, and report those whose id belongs to a different transfer."""
        deadline = self._accept(request, context)
        return await log_claims(self._replica, request.claims, caller_identity(context), deadline)

    async def KeepTexts(self, request: KeepTextsRequest, context: Context) -> KeepTextsResponse:  # noqa: N802
        """Log descriptions and text references, so that transfers that arrive later can refer to them by key."""
        deadline = self._accept(request, context)
        await self._replica.log_texts(read_texts(request.texts), deadline, frees=request.frees)
        return KeepTextsResponse()

    async def ReadTextKeys(self, request: ReadTextKeysRequest, context: Context) -> ReadTextKeysResponse:  # noqa: N802
        """Return which texts some stored transfers have."""
        deadline = self._accept(request, context)
        if len(request.ids) % ID_BYTES or len(request.ids) > ID_BYTES * LOOKUP_IDS_MAX:
            raise CallFailed(unreadable("list of ids"))
        ids = np.frombuffer(request.ids, np.uint64).reshape(-1, 2)
        keys = await read_stored_keys(self._replica, ids, Consistency(), deadline)
        return ReadTextKeysResponse(keys=msgspec.msgpack.encode(keys))

    async def LogAnnotations(self, request: LogAnnotationsRequest, context: Context) -> LogAnnotationsResponse:  # noqa: N802
        """Log the ids of annotation changes, or copies of annotations, for the coordinator of their transfers."""
        deadline = self._accept(request, context)
        return await self._replica.annotations.serve_peer(request, deadline)

    async def ChangeLedgers(self, request: ChangeLedgersRequest, context: Context) -> ChangeLedgersResponse:  # noqa: N802
        """Log a change to the group's settings, such as ledgers, roles, business days or a cutover."""
        deadline, epoch = self._accept(request, context), parse_request_metadata(context).epoch
        return await change_ledgers(self._replica, request, caller_identity(context), deadline, epoch)

    async def ChangeProposals(self, request: ChangeProposalsRequest, context: Context) -> ChangeProposalsResponse:  # noqa: N802
        """Log an optional change of the proposals, and return some of them."""
        deadline = self._accept(request, context)
        return await change_proposals(self._replica, request, caller_identity(context), deadline)

    async def ReadPayments(self, request: ReadPaymentsRequest, context: Context) -> ReadPaymentsResponse:  # noqa: N802
        """Read payments with their terms, plans and later requests."""
        deadline = self._accept(request, context)
        return ReadPaymentsResponse(results=await self.payments.reader.serve(request.operations, deadline))

    async def LogPayments(self, request: LogPaymentsRequest, context: Context) -> LogPaymentsResponse:  # noqa: N802
        """Log the terms and plans of payments."""
        deadline = self._accept(request, context)
        return LogPaymentsResponse(results=await self.payments.writer.serve(request.operations, deadline))

    async def ReadSnapshot(self, request: ReadSnapshotRequest, _: Context) -> ReadSnapshotResponse:  # noqa: N802
        """Return the next piece of a snapshot to a replica of a new group."""
        self._require_same_cluster(request)
        if self._exporter is None:
            return ReadSnapshotResponse(refusal="the replica has no snapshots")
        return await self._exporter.read(request)

    def _accept(self, request: AddressedRequest, context: Context) -> float:
        """Check that a request is meant for this group, and return its deadline."""
        self._require_same_cluster(request)
        return deadline_s(context, self._default_timeout_s)

    def _require_same_cluster(self, request: AddressedRequest) -> None:
        require_same_group(request.cluster_id, request.group, self._replica)
