"""Tests that every client passes on the mark of a read that does not show one point in time."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2

from postingengine import Account, new_id
from postingengine.testing import Engine
from postingengine.v1 import admin_service_pb2, posting_service_pb2
from tests.conformance.driver import Driver
from tests.support.ports import free_address

pytestmark = pytest.mark.long


def mark_as_unordered(message: Message) -> None:
    if "is_unordered" in message.DESCRIPTOR.fields_by_name:
        message.is_unordered = True
    for field, value in message.ListFields():
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for nested in [value] if isinstance(value, Message) else value:
                mark_as_unordered(nested)


@contextmanager
def serve_marked_responses(router: str) -> Iterator[str]:
    """Forward a router's unary calls, and mark every response as unordered. Yield the proxy's address."""

    def forward(method: MethodDescriptor, request: bytes, _: grpc.ServicerContext) -> bytes:
        call = channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")
        response = GetMessageClass(method.output_type).FromString(call(request, timeout=60))
        mark_as_unordered(response)
        return response.SerializeToString()

    handlers = [
        grpc.method_handlers_generic_handler(
            service.full_name,
            {
                method.name: grpc.unary_unary_rpc_method_handler(partial(forward, method))
                for method in service.methods
                if not method.server_streaming
            },
        )
        for module in (posting_service_pb2, admin_service_pb2, health_pb2)
        for service in module.DESCRIPTOR.services_by_name.values()
    ]
    server, address = grpc.server(ThreadPoolExecutor(4), handlers=handlers), free_address()
    server.add_insecure_port(address)
    with grpc.insecure_channel(router) as channel:
        server.start()
        try:
            yield address
        finally:
            server.stop(None).wait()


def test_reads_have_the_mark_only_if_the_response_has_it(running_driver: Driver, posting_engine: Engine) -> None:
    bank, shop = new_id(), new_id()
    with posting_engine.client(timeout_s=60) as client:
        client.create_accounts([Account(bank, "EUR"), Account(shop, "EUR")]).results()
        assert client.post(bank, shop, 100, ledger="EUR").posted
    with serve_marked_responses(posting_engine.address) as proxy:
        for address, is_unordered in ((proxy, True), (posting_engine.address, False)):
            running_driver.connect(address)
            marks = running_driver.call("unordered_marks", account=str(shop))
            assert marks == dict.fromkeys({"balance", "account", "statement", "search", *marks}, is_unordered)
