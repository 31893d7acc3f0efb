"""A gRPC proxy that loses the responses to posts after the router has sent them, or imitates a node."""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import grpc
from google.rpc.status_pb2 import Status

from postingengine.sending.link import LEADERS_KEY, PORT_KEY
from postingengine.v1.finding_pb2 import ListAccountsResponse
from postingengine.v1.payment_pb2 import PaymentResult, PostPaymentsResponse
from tests.support.ports import free_address

POSTING_METHODS: Final = ("/PostTransfers", "/StreamTransfers", "/PostPayments", "/AnnotateTransfers")
CALLS_MAX: Final = 32
NO_HTTP_PROXY: Final = [("grpc.enable_http_proxy", 0)]


class LossyProxy(grpc.GenericRpcHandler):
    """Forwards every call to one router. All calls are handled as streams, because they look alike on the wire."""

    def __init__(self, router: str) -> None:
        self.address = free_address()
        self.losses_left: float = 0
        """The number of responses to posts and annotations that the proxy will still lose. It may be infinite."""
        self.item_losses_left = 0
        """The number of responses to PostPayments whose last result the proxy will replace with a transient fault."""
        self.ignores_state_filters = False
        """Whether ListAccounts reports that it has not filtered by status or balance, as a node may."""
        self._channel = grpc.insecure_channel(router, NO_HTTP_PROXY)
        self._server = grpc.server(ThreadPoolExecutor(CALLS_MAX), handlers=[self])
        self._server.add_insecure_port(self.address)
        self._server.start()

    def close(self) -> None:
        self._server.stop(None).wait()
        self._channel.close()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = handler_call_details.method
        return grpc.stream_stream_rpc_method_handler(lambda requests, context: self._forward(method, requests, context))

    def _forward(self, method: str, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        name = method.rpartition("/")[2]
        if self.ignores_state_filters and name == "StreamReads":
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "the proxy cannot change the responses in frames of reads")
        call = self._channel.stream_stream(method)(_until_cancelled(requests))
        context.add_callback(call.cancel)
        # Without these announcements, a client cannot bypass the proxy over the binary transport.
        headers = [(key, value) for key, value in call.initial_metadata() or () if key not in (PORT_KEY, LEADERS_KEY)]
        context.send_initial_metadata(headers)
        try:
            for response in call:
                if self.losses_left and method.endswith(POSTING_METHODS):
                    self.losses_left -= 1
                    context.abort(grpc.StatusCode.UNAVAILABLE, "the connection to the router was reset")
                if self.item_losses_left and name == "PostPayments":
                    self.item_losses_left -= 1
                    yield _lose_last_result(response)
                elif self.ignores_state_filters and name == "ListAccounts":
                    yield _deny_state_filters(response)
                else:
                    yield response
        except grpc.RpcError:
            context.set_trailing_metadata(call.trailing_metadata() or ())
            context.abort(call.code(), call.details())


def _lose_last_result(data: bytes) -> bytes:
    response = PostPaymentsResponse.FromString(data)
    fault = Status(code=grpc.StatusCode.UNAVAILABLE.value[0], message="the payment's group did not respond")
    response.results[-1].CopyFrom(PaymentResult(id=response.results[-1].id, fault=fault))
    return response.SerializeToString()


def _deny_state_filters(data: bytes) -> bytes:
    response = ListAccountsResponse.FromString(data)
    response.is_filtered_by_state = False
    return response.SerializeToString()


def _until_cancelled(requests: Iterable[bytes]) -> Iterator[bytes]:
    try:
        yield from requests
    except grpc.RpcError:
        return
