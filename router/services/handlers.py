"""Connects the RPCs of PaymentService to a router: it parses their requests, and reports their faults."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, cast

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.rpc.faults import CallFailed, abort, invalid, parse_request
from engine.rpc.grpc.server import Context, Handlers, UnaryHandler, deadline_s
from postingengine.common.spelling import MisspelledField
from postingengine.v1 import payment_pb2 as api
from router.services import accounts, events, payment_lists, payments, statements
from router.services.fault_fields import locate_fault
from router.services.service_call import ServiceBackend, ServiceCall

PAYMENT_SERVICE: Final = "postingengine.v1.PaymentService"

type _Serve = Callable[[ServiceCall, Any], Awaitable[Message | None]]

_UNARY_METHODS: Final[Mapping[str, tuple[type[Message], _Serve]]] = {
    "CreateAccount": (api.CreateAccountRequest, accounts.create_account),
    "UpdateAccount": (api.UpdateAccountRequest, accounts.update_account),
    "GetAccount": (api.GetAccountRequest, accounts.get_account),
    "GetPayment": (api.GetPaymentRequest, payments.get_payment),
    "ListPayments": (api.ListPaymentsRequest, payment_lists.list_payments),
    "ListStatementLines": (api.ListStatementLinesRequest, statements.list_statement_lines),
}


class ServiceHandlers:
    """Serves PaymentService. Use it only on the event loop."""

    def __init__(self, limits: LimitsConfig, handlers: Mapping[str, UnaryHandler]) -> None:
        """Take the handlers of PostingService by RPC name, without their checks of the caller."""
        self._backend = ServiceBackend(handlers, limits.read_deadline_ms_default / 1000)

    def handlers(self) -> dict[str, UnaryHandler]:
        """Return the handlers of the unary RPCs by name. They take and return serialized messages."""
        post = partial(payments.post_payments, self._backend.handlers["PostPayments"])
        return {
            "PostPayments": post,
            **{name: partial(self._serve, *method) for name, method in _UNARY_METHODS.items()},
        }

    def connect(self, secured_handlers: Handlers) -> None:
        """Take the handlers of PostingService with their checks of the caller, before the server starts."""
        self._backend.secured_handlers = {
            name: cast(UnaryHandler, handler.unary_unary or handler.unary_stream)
            for name, handler in secured_handlers.items()
        }

    async def follow_events(self, data: bytes, context: Context) -> None:
        """Serve FollowEvents until the call is cancelled or fails."""
        try:
            await self._serve(api.FollowEventsRequest, events.follow_events, data, context)
        except CallFailed as error:
            await abort(context, error.fault)
            raise

    async def _serve(self, request_type: type[Message], serve: _Serve, data: bytes, context: Context) -> bytes:
        call = ServiceCall(self._backend, context, deadline_s(context, self._backend.timeout_s))
        try:
            response = await serve(call, parse_request(request_type, data))
        except MisspelledField as error:
            raise CallFailed(invalid(error.reason, str(error), field=error.field)) from None
        except CallFailed as error:
            raise CallFailed(locate_fault(error.fault._replace(item=None), request_type)) from None
        return b"" if response is None else response.SerializeToString()
