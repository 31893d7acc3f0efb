# Generated from the contract by proto/contract.py: do not edit.
from collections.abc import AsyncIterator, Awaitable
from typing import overload, type_check_only

import grpc
import grpc.aio

from engine.peer.v1 import peer_service_pb2 as messages

class PeerServiceStub:
    @overload  # type: ignore[misc]
    def __new__(cls, channel: grpc.Channel) -> PeerServiceStub: ...
    @overload
    def __new__(cls, channel: grpc.aio.Channel) -> PeerServiceAsyncStub: ...
    Step: grpc.UnaryUnaryMultiCallable[messages.StepRequest, messages.StepResponse]
    MakeBuckets: grpc.UnaryUnaryMultiCallable[messages.MakeBucketsRequest, messages.MakeBucketsResponse]
    ReadBuckets: grpc.UnaryUnaryMultiCallable[messages.ReadBucketsRequest, messages.ReadBucketsResponse]
    MergeBuckets: grpc.UnaryUnaryMultiCallable[messages.MergeBucketsRequest, messages.MergeBucketsResponse]
    FindIds: grpc.UnaryUnaryMultiCallable[messages.FindIdsRequest, messages.FindIdsResponse]
    ReadReusedIds: grpc.UnaryUnaryMultiCallable[messages.ReadReusedIdsRequest, messages.ReadReusedIdsResponse]
    ClaimIds: grpc.UnaryUnaryMultiCallable[messages.ClaimIdsRequest, messages.ClaimIdsResponse]
    KeepTexts: grpc.UnaryUnaryMultiCallable[messages.KeepTextsRequest, messages.KeepTextsResponse]
    ReadTextKeys: grpc.UnaryUnaryMultiCallable[messages.ReadTextKeysRequest, messages.ReadTextKeysResponse]
    LogAnnotations: grpc.UnaryUnaryMultiCallable[messages.LogAnnotationsRequest, messages.LogAnnotationsResponse]
    ChangeLedgers: grpc.UnaryUnaryMultiCallable[messages.ChangeLedgersRequest, messages.ChangeLedgersResponse]
    ChangeProposals: grpc.UnaryUnaryMultiCallable[messages.ChangeProposalsRequest, messages.ChangeProposalsResponse]
    ReadPayments: grpc.UnaryUnaryMultiCallable[messages.ReadPaymentsRequest, messages.ReadPaymentsResponse]
    LogPayments: grpc.UnaryUnaryMultiCallable[messages.LogPaymentsRequest, messages.LogPaymentsResponse]
    ReadSnapshot: grpc.UnaryUnaryMultiCallable[messages.ReadSnapshotRequest, messages.ReadSnapshotResponse]
    SumAccounts: grpc.UnaryUnaryMultiCallable[messages.SumAccountsRequest, messages.SumAccountsResponse]
    ReadCallers: grpc.UnaryUnaryMultiCallable[messages.ReadCallersRequest, messages.ReadCallersResponse]
    ExchangeClocks: grpc.UnaryUnaryMultiCallable[messages.ExchangeClocksRequest, messages.ExchangeClocksResponse]

@type_check_only
class PeerServiceAsyncStub:
    Step: grpc.aio.UnaryUnaryMultiCallable[messages.StepRequest, messages.StepResponse]
    MakeBuckets: grpc.aio.UnaryUnaryMultiCallable[messages.MakeBucketsRequest, messages.MakeBucketsResponse]
    ReadBuckets: grpc.aio.UnaryUnaryMultiCallable[messages.ReadBucketsRequest, messages.ReadBucketsResponse]
    MergeBuckets: grpc.aio.UnaryUnaryMultiCallable[messages.MergeBucketsRequest, messages.MergeBucketsResponse]
    FindIds: grpc.aio.UnaryUnaryMultiCallable[messages.FindIdsRequest, messages.FindIdsResponse]
    ReadReusedIds: grpc.aio.UnaryUnaryMultiCallable[messages.ReadReusedIdsRequest, messages.ReadReusedIdsResponse]
    ClaimIds: grpc.aio.UnaryUnaryMultiCallable[messages.ClaimIdsRequest, messages.ClaimIdsResponse]
    KeepTexts: grpc.aio.UnaryUnaryMultiCallable[messages.KeepTextsRequest, messages.KeepTextsResponse]
    ReadTextKeys: grpc.aio.UnaryUnaryMultiCallable[messages.ReadTextKeysRequest, messages.ReadTextKeysResponse]
    LogAnnotations: grpc.aio.UnaryUnaryMultiCallable[messages.LogAnnotationsRequest, messages.LogAnnotationsResponse]
    ChangeLedgers: grpc.aio.UnaryUnaryMultiCallable[messages.ChangeLedgersRequest, messages.ChangeLedgersResponse]
    ChangeProposals: grpc.aio.UnaryUnaryMultiCallable[messages.ChangeProposalsRequest, messages.ChangeProposalsResponse]
    ReadPayments: grpc.aio.UnaryUnaryMultiCallable[messages.ReadPaymentsRequest, messages.ReadPaymentsResponse]
    LogPayments: grpc.aio.UnaryUnaryMultiCallable[messages.LogPaymentsRequest, messages.LogPaymentsResponse]
    ReadSnapshot: grpc.aio.UnaryUnaryMultiCallable[messages.ReadSnapshotRequest, messages.ReadSnapshotResponse]
    SumAccounts: grpc.aio.UnaryUnaryMultiCallable[messages.SumAccountsRequest, messages.SumAccountsResponse]
    ReadCallers: grpc.aio.UnaryUnaryMultiCallable[messages.ReadCallersRequest, messages.ReadCallersResponse]
    ExchangeClocks: grpc.aio.UnaryUnaryMultiCallable[messages.ExchangeClocksRequest, messages.ExchangeClocksResponse]

class PeerServiceServicer:
    def Step(
        self, request: messages.StepRequest, context: grpc.aio.ServicerContext[messages.StepRequest, messages.StepResponse]
    ) -> Awaitable[messages.StepResponse]: ...
    def MakeBuckets(
        self, request: messages.MakeBucketsRequest, context: grpc.aio.ServicerContext[messages.MakeBucketsRequest, messages.MakeBucketsResponse]
    ) -> Awaitable[messages.MakeBucketsResponse]: ...
    def ReadBuckets(
        self, request: messages.ReadBucketsRequest, context: grpc.aio.ServicerContext[messages.ReadBucketsRequest, messages.ReadBucketsResponse]
    ) -> Awaitable[messages.ReadBucketsResponse]: ...
    def MergeBuckets(
        self, request: messages.MergeBucketsRequest, context: grpc.aio.ServicerContext[messages.MergeBucketsRequest, messages.MergeBucketsResponse]
    ) -> Awaitable[messages.MergeBucketsResponse]: ...
    def FindIds(
        self, request: messages.FindIdsRequest, context: grpc.aio.ServicerContext[messages.FindIdsRequest, messages.FindIdsResponse]
    ) -> Awaitable[messages.FindIdsResponse]: ...
    def ReadReusedIds(
        self, request: messages.ReadReusedIdsRequest, context: grpc.aio.ServicerContext[messages.ReadReusedIdsRequest, messages.ReadReusedIdsResponse]
    ) -> Awaitable[messages.ReadReusedIdsResponse]: ...
    def ClaimIds(
        self, request: messages.ClaimIdsRequest, context: grpc.aio.ServicerContext[messages.ClaimIdsRequest, messages.ClaimIdsResponse]
    ) -> Awaitable[messages.ClaimIdsResponse]: ...
    def KeepTexts(
        self, request: messages.KeepTextsRequest, context: grpc.aio.ServicerContext[messages.KeepTextsRequest, messages.KeepTextsResponse]
    ) -> Awaitable[messages.KeepTextsResponse]: ...
    def ReadTextKeys(
        self, request: messages.ReadTextKeysRequest, context: grpc.aio.ServicerContext[messages.ReadTextKeysRequest, messages.ReadTextKeysResponse]
    ) -> Awaitable[messages.ReadTextKeysResponse]: ...
    def LogAnnotations(
        self, request: messages.LogAnnotationsRequest, context: grpc.aio.ServicerContext[messages.LogAnnotationsRequest, messages.LogAnnotationsResponse]
    ) -> Awaitable[messages.LogAnnotationsResponse]: ...
    def ChangeLedgers(
        self, request: messages.ChangeLedgersRequest, context: grpc.aio.ServicerContext[messages.ChangeLedgersRequest, messages.ChangeLedgersResponse]
    ) -> Awaitable[messages.ChangeLedgersResponse]: ...
    def ChangeProposals(
        self, request: messages.ChangeProposalsRequest, context: grpc.aio.ServicerContext[messages.ChangeProposalsRequest, messages.ChangeProposalsResponse]
    ) -> Awaitable[messages.ChangeProposalsResponse]: ...
    def ReadPayments(
        self, request: messages.ReadPaymentsRequest, context: grpc.aio.ServicerContext[messages.ReadPaymentsRequest, messages.ReadPaymentsResponse]
    ) -> Awaitable[messages.ReadPaymentsResponse]: ...
    def LogPayments(
        self, request: messages.LogPaymentsRequest, context: grpc.aio.ServicerContext[messages.LogPaymentsRequest, messages.LogPaymentsResponse]
    ) -> Awaitable[messages.LogPaymentsResponse]: ...
    def ReadSnapshot(
        self, request: messages.ReadSnapshotRequest, context: grpc.aio.ServicerContext[messages.ReadSnapshotRequest, messages.ReadSnapshotResponse]
    ) -> Awaitable[messages.ReadSnapshotResponse]: ...
    def SumAccounts(
        self, request: messages.SumAccountsRequest, context: grpc.aio.ServicerContext[messages.SumAccountsRequest, messages.SumAccountsResponse]
    ) -> Awaitable[messages.SumAccountsResponse]: ...
    def ReadCallers(
        self, request: messages.ReadCallersRequest, context: grpc.aio.ServicerContext[messages.ReadCallersRequest, messages.ReadCallersResponse]
    ) -> Awaitable[messages.ReadCallersResponse]: ...
    def ExchangeClocks(
        self, request: messages.ExchangeClocksRequest, context: grpc.aio.ServicerContext[messages.ExchangeClocksRequest, messages.ExchangeClocksResponse]
    ) -> Awaitable[messages.ExchangeClocksResponse]: ...

def add_PeerServiceServicer_to_server(
    servicer: PeerServiceServicer, server: grpc.Server | grpc.aio.Server
) -> None: ...
