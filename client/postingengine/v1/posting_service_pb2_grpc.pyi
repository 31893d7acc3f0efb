# Generated from the contract by proto/contract.py: do not edit.
from collections.abc import AsyncIterator, Awaitable
from typing import overload, type_check_only

import grpc
import grpc.aio

from postingengine.v1 import posting_service_pb2 as messages

class PostingServiceStub:
    @overload  # type: ignore[misc]
    def __new__(cls, channel: grpc.Channel) -> PostingServiceStub: ...
    @overload
    def __new__(cls, channel: grpc.aio.Channel) -> PostingServiceAsyncStub: ...
    CreateAccounts: grpc.UnaryUnaryMultiCallable[messages.CreateAccountsRequest, messages.CreateAccountsResponse]
    UpdateAccounts: grpc.UnaryUnaryMultiCallable[messages.UpdateAccountsRequest, messages.UpdateAccountsResponse]
    PostPayments: grpc.UnaryUnaryMultiCallable[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    PostTransfers: grpc.UnaryUnaryMultiCallable[messages.PostTransfersRequest, messages.PostTransfersResponse]
    StreamTransfers: grpc.StreamStreamMultiCallable[messages.StreamTransfersRequest, messages.StreamTransfersResponse]
    AnnotateTransfers: grpc.UnaryUnaryMultiCallable[messages.AnnotateTransfersRequest, messages.AnnotateTransfersResponse]
    GetAccounts: grpc.UnaryUnaryMultiCallable[messages.GetAccountsRequest, messages.GetAccountsResponse]
    GetPayment: grpc.UnaryUnaryMultiCallable[messages.GetPaymentRequest, messages.GetPaymentResponse]
    GetTransfers: grpc.UnaryUnaryMultiCallable[messages.GetTransfersRequest, messages.GetTransfersResponse]
    GetTransferHistory: grpc.UnaryUnaryMultiCallable[messages.GetTransferHistoryRequest, messages.GetTransferHistoryResponse]
    GetChain: grpc.UnaryUnaryMultiCallable[messages.GetChainRequest, messages.GetChainResponse]
    ListEntries: grpc.UnaryUnaryMultiCallable[messages.ListEntriesRequest, messages.ListEntriesResponse]
    GetBalanceAt: grpc.UnaryUnaryMultiCallable[messages.GetBalanceAtRequest, messages.GetBalanceAtResponse]
    GetTransferBalances: grpc.UnaryUnaryMultiCallable[messages.GetTransferBalancesRequest, messages.GetTransferBalancesResponse]
    GetTotals: grpc.UnaryUnaryMultiCallable[messages.GetTotalsRequest, messages.GetTotalsResponse]
    ListTransfers: grpc.UnaryUnaryMultiCallable[messages.ListTransfersRequest, messages.ListTransfersResponse]
    ListAccounts: grpc.UnaryUnaryMultiCallable[messages.ListAccountsRequest, messages.ListAccountsResponse]
    ListAccountChanges: grpc.UnaryUnaryMultiCallable[messages.ListAccountChangesRequest, messages.ListAccountChangesResponse]
    ListLedgers: grpc.UnaryUnaryMultiCallable[messages.ListLedgersRequest, messages.ListLedgersResponse]
    MakeIds: grpc.UnaryUnaryMultiCallable[messages.MakeIdsRequest, messages.MakeIdsResponse]
    Subscribe: grpc.UnaryStreamMultiCallable[messages.SubscribeRequest, messages.SubscribeResponse]
    KeepPlace: grpc.UnaryUnaryMultiCallable[messages.KeepPlaceRequest, messages.KeepPlaceResponse]

@type_check_only
class PostingServiceAsyncStub:
    CreateAccounts: grpc.aio.UnaryUnaryMultiCallable[messages.CreateAccountsRequest, messages.CreateAccountsResponse]
    UpdateAccounts: grpc.aio.UnaryUnaryMultiCallable[messages.UpdateAccountsRequest, messages.UpdateAccountsResponse]
    PostPayments: grpc.aio.UnaryUnaryMultiCallable[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    PostTransfers: grpc.aio.UnaryUnaryMultiCallable[messages.PostTransfersRequest, messages.PostTransfersResponse]
    StreamTransfers: grpc.aio.StreamStreamMultiCallable[messages.StreamTransfersRequest, messages.StreamTransfersResponse]
    AnnotateTransfers: grpc.aio.UnaryUnaryMultiCallable[messages.AnnotateTransfersRequest, messages.AnnotateTransfersResponse]
    GetAccounts: grpc.aio.UnaryUnaryMultiCallable[messages.GetAccountsRequest, messages.GetAccountsResponse]
    GetPayment: grpc.aio.UnaryUnaryMultiCallable[messages.GetPaymentRequest, messages.GetPaymentResponse]
    GetTransfers: grpc.aio.UnaryUnaryMultiCallable[messages.GetTransfersRequest, messages.GetTransfersResponse]
    GetTransferHistory: grpc.aio.UnaryUnaryMultiCallable[messages.GetTransferHistoryRequest, messages.GetTransferHistoryResponse]
    GetChain: grpc.aio.UnaryUnaryMultiCallable[messages.GetChainRequest, messages.GetChainResponse]
    ListEntries: grpc.aio.UnaryUnaryMultiCallable[messages.ListEntriesRequest, messages.ListEntriesResponse]
    GetBalanceAt: grpc.aio.UnaryUnaryMultiCallable[messages.GetBalanceAtRequest, messages.GetBalanceAtResponse]
    GetTransferBalances: grpc.aio.UnaryUnaryMultiCallable[messages.GetTransferBalancesRequest, messages.GetTransferBalancesResponse]
    GetTotals: grpc.aio.UnaryUnaryMultiCallable[messages.GetTotalsRequest, messages.GetTotalsResponse]
    ListTransfers: grpc.aio.UnaryUnaryMultiCallable[messages.ListTransfersRequest, messages.ListTransfersResponse]
    ListAccounts: grpc.aio.UnaryUnaryMultiCallable[messages.ListAccountsRequest, messages.ListAccountsResponse]
    ListAccountChanges: grpc.aio.UnaryUnaryMultiCallable[messages.ListAccountChangesRequest, messages.ListAccountChangesResponse]
    ListLedgers: grpc.aio.UnaryUnaryMultiCallable[messages.ListLedgersRequest, messages.ListLedgersResponse]
    MakeIds: grpc.aio.UnaryUnaryMultiCallable[messages.MakeIdsRequest, messages.MakeIdsResponse]
    Subscribe: grpc.aio.UnaryStreamMultiCallable[messages.SubscribeRequest, messages.SubscribeResponse]
    KeepPlace: grpc.aio.UnaryUnaryMultiCallable[messages.KeepPlaceRequest, messages.KeepPlaceResponse]

class PostingServiceServicer:
    def CreateAccounts(
        self, request: messages.CreateAccountsRequest, context: grpc.aio.ServicerContext[messages.CreateAccountsRequest, messages.CreateAccountsResponse]
    ) -> Awaitable[messages.CreateAccountsResponse]: ...
    def UpdateAccounts(
        self, request: messages.UpdateAccountsRequest, context: grpc.aio.ServicerContext[messages.UpdateAccountsRequest, messages.UpdateAccountsResponse]
    ) -> Awaitable[messages.UpdateAccountsResponse]: ...
    def PostPayments(
        self, request: messages.PostPaymentsRequest, context: grpc.aio.ServicerContext[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    ) -> Awaitable[messages.PostPaymentsResponse]: ...
    def PostTransfers(
        self, request: messages.PostTransfersRequest, context: grpc.aio.ServicerContext[messages.PostTransfersRequest, messages.PostTransfersResponse]
    ) -> Awaitable[messages.PostTransfersResponse]: ...
    def StreamTransfers(
        self, request_iterator: AsyncIterator[messages.StreamTransfersRequest], context: grpc.aio.ServicerContext[messages.StreamTransfersRequest, messages.StreamTransfersResponse]
    ) -> AsyncIterator[messages.StreamTransfersResponse]: ...
    def AnnotateTransfers(
        self, request: messages.AnnotateTransfersRequest, context: grpc.aio.ServicerContext[messages.AnnotateTransfersRequest, messages.AnnotateTransfersResponse]
    ) -> Awaitable[messages.AnnotateTransfersResponse]: ...
    def GetAccounts(
        self, request: messages.GetAccountsRequest, context: grpc.aio.ServicerContext[messages.GetAccountsRequest, messages.GetAccountsResponse]
    ) -> Awaitable[messages.GetAccountsResponse]: ...
    def GetPayment(
        self, request: messages.GetPaymentRequest, context: grpc.aio.ServicerContext[messages.GetPaymentRequest, messages.GetPaymentResponse]
    ) -> Awaitable[messages.GetPaymentResponse]: ...
    def GetTransfers(
        self, request: messages.GetTransfersRequest, context: grpc.aio.ServicerContext[messages.GetTransfersRequest, messages.GetTransfersResponse]
    ) -> Awaitable[messages.GetTransfersResponse]: ...
    def GetTransferHistory(
        self, request: messages.GetTransferHistoryRequest, context: grpc.aio.ServicerContext[messages.GetTransferHistoryRequest, messages.GetTransferHistoryResponse]
    ) -> Awaitable[messages.GetTransferHistoryResponse]: ...
    def GetChain(
        self, request: messages.GetChainRequest, context: grpc.aio.ServicerContext[messages.GetChainRequest, messages.GetChainResponse]
    ) -> Awaitable[messages.GetChainResponse]: ...
    def ListEntries(
        self, request: messages.ListEntriesRequest, context: grpc.aio.ServicerContext[messages.ListEntriesRequest, messages.ListEntriesResponse]
    ) -> Awaitable[messages.ListEntriesResponse]: ...
    def GetBalanceAt(
        self, request: messages.GetBalanceAtRequest, context: grpc.aio.ServicerContext[messages.GetBalanceAtRequest, messages.GetBalanceAtResponse]
    ) -> Awaitable[messages.GetBalanceAtResponse]: ...
    def GetTransferBalances(
        self, request: messages.GetTransferBalancesRequest, context: grpc.aio.ServicerContext[messages.GetTransferBalancesRequest, messages.GetTransferBalancesResponse]
    ) -> Awaitable[messages.GetTransferBalancesResponse]: ...
    def GetTotals(
        self, request: messages.GetTotalsRequest, context: grpc.aio.ServicerContext[messages.GetTotalsRequest, messages.GetTotalsResponse]
    ) -> Awaitable[messages.GetTotalsResponse]: ...
    def ListTransfers(
        self, request: messages.ListTransfersRequest, context: grpc.aio.ServicerContext[messages.ListTransfersRequest, messages.ListTransfersResponse]
    ) -> Awaitable[messages.ListTransfersResponse]: ...
    def ListAccounts(
        self, request: messages.ListAccountsRequest, context: grpc.aio.ServicerContext[messages.ListAccountsRequest, messages.ListAccountsResponse]
    ) -> Awaitable[messages.ListAccountsResponse]: ...
    def ListAccountChanges(
        self, request: messages.ListAccountChangesRequest, context: grpc.aio.ServicerContext[messages.ListAccountChangesRequest, messages.ListAccountChangesResponse]
    ) -> Awaitable[messages.ListAccountChangesResponse]: ...
    def ListLedgers(
        self, request: messages.ListLedgersRequest, context: grpc.aio.ServicerContext[messages.ListLedgersRequest, messages.ListLedgersResponse]
    ) -> Awaitable[messages.ListLedgersResponse]: ...
    def MakeIds(
        self, request: messages.MakeIdsRequest, context: grpc.aio.ServicerContext[messages.MakeIdsRequest, messages.MakeIdsResponse]
    ) -> Awaitable[messages.MakeIdsResponse]: ...
    def Subscribe(
        self, request: messages.SubscribeRequest, context: grpc.aio.ServicerContext[messages.SubscribeRequest, messages.SubscribeResponse]
    ) -> AsyncIterator[messages.SubscribeResponse]: ...
    def KeepPlace(
        self, request: messages.KeepPlaceRequest, context: grpc.aio.ServicerContext[messages.KeepPlaceRequest, messages.KeepPlaceResponse]
    ) -> Awaitable[messages.KeepPlaceResponse]: ...

def add_PostingServiceServicer_to_server(
    servicer: PostingServiceServicer, server: grpc.Server | grpc.aio.Server
) -> None: ...
