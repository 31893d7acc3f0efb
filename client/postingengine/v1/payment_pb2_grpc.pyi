# Generated from the contract by proto/contract.py: do not edit.
from collections.abc import AsyncIterator, Awaitable
from typing import overload, type_check_only

import grpc
import grpc.aio

from postingengine.v1 import payment_pb2 as messages

class PaymentServiceStub:
    @overload  # type: ignore[misc]
    def __new__(cls, channel: grpc.Channel) -> PaymentServiceStub: ...
    @overload
    def __new__(cls, channel: grpc.aio.Channel) -> PaymentServiceAsyncStub: ...
    CreateAccount: grpc.UnaryUnaryMultiCallable[messages.CreateAccountRequest, messages.CreateAccountResponse]
    UpdateAccount: grpc.UnaryUnaryMultiCallable[messages.UpdateAccountRequest, messages.UpdateAccountResponse]
    GetAccount: grpc.UnaryUnaryMultiCallable[messages.GetAccountRequest, messages.GetAccountResponse]
    PostPayments: grpc.UnaryUnaryMultiCallable[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    GetPayment: grpc.UnaryUnaryMultiCallable[messages.GetPaymentRequest, messages.GetPaymentResponse]
    ListPayments: grpc.UnaryUnaryMultiCallable[messages.ListPaymentsRequest, messages.ListPaymentsResponse]
    ListStatementLines: grpc.UnaryUnaryMultiCallable[messages.ListStatementLinesRequest, messages.ListStatementLinesResponse]
    FollowEvents: grpc.UnaryStreamMultiCallable[messages.FollowEventsRequest, messages.FollowEventsResponse]

@type_check_only
class PaymentServiceAsyncStub:
    CreateAccount: grpc.aio.UnaryUnaryMultiCallable[messages.CreateAccountRequest, messages.CreateAccountResponse]
    UpdateAccount: grpc.aio.UnaryUnaryMultiCallable[messages.UpdateAccountRequest, messages.UpdateAccountResponse]
    GetAccount: grpc.aio.UnaryUnaryMultiCallable[messages.GetAccountRequest, messages.GetAccountResponse]
    PostPayments: grpc.aio.UnaryUnaryMultiCallable[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    GetPayment: grpc.aio.UnaryUnaryMultiCallable[messages.GetPaymentRequest, messages.GetPaymentResponse]
    ListPayments: grpc.aio.UnaryUnaryMultiCallable[messages.ListPaymentsRequest, messages.ListPaymentsResponse]
    ListStatementLines: grpc.aio.UnaryUnaryMultiCallable[messages.ListStatementLinesRequest, messages.ListStatementLinesResponse]
    FollowEvents: grpc.aio.UnaryStreamMultiCallable[messages.FollowEventsRequest, messages.FollowEventsResponse]

class PaymentServiceServicer:
    def CreateAccount(
        self, request: messages.CreateAccountRequest, context: grpc.aio.ServicerContext[messages.CreateAccountRequest, messages.CreateAccountResponse]
    ) -> Awaitable[messages.CreateAccountResponse]: ...
    def UpdateAccount(
        self, request: messages.UpdateAccountRequest, context: grpc.aio.ServicerContext[messages.UpdateAccountRequest, messages.UpdateAccountResponse]
    ) -> Awaitable[messages.UpdateAccountResponse]: ...
    def GetAccount(
        self, request: messages.GetAccountRequest, context: grpc.aio.ServicerContext[messages.GetAccountRequest, messages.GetAccountResponse]
    ) -> Awaitable[messages.GetAccountResponse]: ...
    def PostPayments(
        self, request: messages.PostPaymentsRequest, context: grpc.aio.ServicerContext[messages.PostPaymentsRequest, messages.PostPaymentsResponse]
    ) -> Awaitable[messages.PostPaymentsResponse]: ...
    def GetPayment(
        self, request: messages.GetPaymentRequest, context: grpc.aio.ServicerContext[messages.GetPaymentRequest, messages.GetPaymentResponse]
    ) -> Awaitable[messages.GetPaymentResponse]: ...
    def ListPayments(
        self, request: messages.ListPaymentsRequest, context: grpc.aio.ServicerContext[messages.ListPaymentsRequest, messages.ListPaymentsResponse]
    ) -> Awaitable[messages.ListPaymentsResponse]: ...
    def ListStatementLines(
        self, request: messages.ListStatementLinesRequest, context: grpc.aio.ServicerContext[messages.ListStatementLinesRequest, messages.ListStatementLinesResponse]
    ) -> Awaitable[messages.ListStatementLinesResponse]: ...
    def FollowEvents(
        self, request: messages.FollowEventsRequest, context: grpc.aio.ServicerContext[messages.FollowEventsRequest, messages.FollowEventsResponse]
    ) -> AsyncIterator[messages.FollowEventsResponse]: ...

def add_PaymentServiceServicer_to_server(
    servicer: PaymentServiceServicer, server: grpc.Server | grpc.aio.Server
) -> None: ...
