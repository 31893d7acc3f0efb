import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import msgspec
import numpy as np
import pytest

from engine.config import split_address
from engine.messages.batch import read_batch
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Logged, Reason
from engine.rpc.groups import group_client
from engine.rpc.groups.group_client import GroupClient, create_group_client
from engine.rpc.grpc.server import CallLimiter
from engine.rpc.tcp_transport import server as link_server
from engine.rpc.tcp_transport.client import ReplicaConnectionPool
from engine.rpc.tcp_transport.frames import (
    ANNOUNCEMENT_CALL,
    CANCEL,
    COALESCE_PASSES_MAX,
    FRAME_BYTES_MAX,
    GREETING,
    IMMEDIATE_SEND_BYTES_MAX,
    LARGE_FRAME_BYTES,
    METHODS,
    POST_TRANSFERS,
    READ_METHODS,
    STEP,
    FrameProtocol,
    ResponseKind,
    encode_greeting,
    encode_request,
    encode_response,
)
from engine.rpc.tcp_transport.server import ReplicaTransportServer
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, PostTransfersRequest, PostTransfersResponse
from tests.support.clusters.running_node import CLUSTER_ID, cluster, identity, running_node, transfer
from tests.support.ports import free_address

API = "127.0.0.1:1"
"""Nobody answers there: what comes back came by link."""
HELLO = encode_greeting(CLUSTER_ID, 0)
ANNOUNCED = encode_response(ANNOUNCEMENT_CALL, ResponseKind.ANSWER, b"?") + bytes([len(METHODS)])
"""What a replica says behind its greeting."""

Behaviour = Callable[[bytes, Any], Awaitable[bytes]]


async def echo(data: bytes, _: Any) -> bytes:
    return bytes(data)


@asynccontextmanager
async def serving(behaviour: Behaviour = echo, *, calls_max: int = 100) -> AsyncIterator[str]:
    address = free_address()
    server = ReplicaTransportServer(address, HELLO, dict.fromkeys(METHODS, behaviour), CallLimiter(calls_max))
    await server.start()
    try:
        yield address
    finally:
        await server.stop(1.0)


@asynccontextmanager
async def linked(*addresses: str, greets_with: bytes = HELLO) -> AsyncIterator[GroupClient]:
    """A client whose links are open."""
    apis = [f"127.0.0.1:{number}" for number in range(1, len(addresses) + 1)]
    links = ReplicaConnectionPool(greets_with, dict(zip(apis, addresses, strict=True)))
    client = GroupClient(0, apis, links)
    async with asyncio.timeout(30):
        while not all(links.get_ready_connection(api, POST_TRANSFERS) for api in apis):
            await asyncio.sleep(0.005)
    yield client
    await client.close()


def soon(seconds: float = 30.0) -> float:
    return time.monotonic() + seconds


@pytest.mark.quick_cases(5)
@pytest.mark.parametrize("size", [0, 1, 1000, 40_000, 100_000, FRAME_BYTES_MAX - 200])
async def test_payloads_round_trip_intact_over_binary_transport(size: int) -> None:
    async with serving() as address, linked(address) as client:
        asked = [bytes([number]) + bytes(size) for number in range(3)]
        assert await asyncio.gather(*(client.call(POST_TRANSFERS, one, soon()) for one in asked)) == asked


@pytest.mark.parametrize("size", [1, 1000, 100_000])
async def test_a_request_in_several_buffers_arrives_as_one_message(size: int) -> None:
    async with serving() as address, linked(address) as client:
        body = np.random.default_rng(size).bytes(size)
        assert await client.call(STEP, (b"head", memoryview(body), b"", b"tail"), soon()) == b"head" + body + b"tail"


class Writes(asyncio.Transport):
    """Remembers what was written at once."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[bytes] = []

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def write(self, data: Any) -> None:
        self.seen.append(bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        self.write(b"closed")


async def test_frames_are_coalesced_but_a_single_small_frame_is_sent_immediately() -> None:
    protocol, transport = FrameProtocol(HELLO), Writes()
    protocol.connection_made(transport)
    protocol.write(b"a", b"lone")
    assert transport.seen == [HELLO, b"alone"]
    for data in (b"1", b"2", bytes(LARGE_FRAME_BYTES + 1)):
        protocol.write(b"f", data, is_alone=False)
    protocol.write(b"f", b"4")  # behind them, whatever it says
    await asyncio.sleep(0)
    protocol.write(b"f", b"5", is_alone=False)
    await asyncio.sleep(0)
    assert len(transport.seen) == 2
    await asyncio.sleep(0)
    assert transport.seen[2:] == [b"f1f2f" + bytes(LARGE_FRAME_BYTES + 1) + b"f4f5"]
    protocol.write(b"f", bytes(IMMEDIATE_SEND_BYTES_MAX + 1))
    assert len(transport.seen) == 3
    await asyncio.sleep(0)
    assert transport.seen[3:] == [b"f" + bytes(IMMEDIATE_SEND_BYTES_MAX + 1)]
    protocol.write(b"f", b"6", is_alone=False)
    protocol.close()
    assert transport.seen[4:] == [b"f6", b"closed"]


async def test_frame_coalescing_is_limited_to_a_maximum_of_event_loop_passes() -> None:
    protocol, transport = FrameProtocol(HELLO), Writes()
    protocol.connection_made(transport)

    def write_on(left: int) -> None:
        if left:
            asyncio.get_running_loop().call_soon(write_on, left - 1)  # as a reader begins the next before it answers
            protocol.write(b"", b"1", is_alone=False)

    write_on(COALESCE_PASSES_MAX + 5)
    while len(b"".join(transport.seen[1:])) < COALESCE_PASSES_MAX + 5:
        await asyncio.sleep(0)
    assert list(map(len, transport.seen[1:])) == [COALESCE_PASSES_MAX + 2, 3]


async def test_large_batch_is_parsed_without_copying_its_records() -> None:
    packed = np.arange(8000 * 16, dtype=np.uint64).tobytes()
    request = PostTransfersRequest(packed=packed).SerializeToString()
    shared: list[bool] = []

    async def look(data: bytes, _: Any) -> bytes:
        words = read_batch(data).words
        shared.append(np.shares_memory(words, np.frombuffer(data, np.uint8)))
        assert words.tobytes() == packed
        return b""

    async with serving(look) as address, linked(address) as client:
        for peer in ("", "a", "longer"):
            await client.call(POST_TRANSFERS, request, soon(), (("peer", peer),))
    assert shared == [True] * 3


async def test_binary_transport_passes_caller_metadata_and_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_client, "ATTEMPT_S_MAX", 1000.0)
    seen: list[tuple[float, str]] = []

    async def tell(_: bytes, context: Any) -> bytes:
        seen.append((context.time_remaining(), context.peer()))
        return repr(context.invocation_metadata()).encode()

    async with serving(tell) as address, linked(address) as client:
        told = await client.call(STEP, b"", soon(1000), (("postingengine-caller", "payroll"),))
    assert told == b"(('postingengine-caller', 'payroll'),)"
    ((left_s, peer),) = seen
    assert 500 < left_s <= 1000
    assert peer.startswith("ipv4:127.0.0.1:")


async def test_fault_is_unchanged_by_binary_transport() -> None:
    async def refuse(_: bytes, __: Any) -> bytes:
        raise CallFailed(faults.invalid(Reason.BATCH_EMPTY, "no transfers", field="packed", item=3))

    async with serving(refuse) as address, linked(address) as client:
        with pytest.raises(CallFailed) as failed:
            await client.call(POST_TRANSFERS, b"", soon())
    assert failed.value.fault == faults.invalid(Reason.BATCH_EMPTY, "no transfers", field="packed", item=3)


async def test_client_follows_a_not_leader_redirect_over_binary_transport() -> None:
    async def follow(_: bytes, __: Any) -> bytes:
        raise CallFailed(faults.unavailable(Reason.NOT_LEADER, "ask the leader", leader="127.0.0.1:2"))

    async with serving(follow) as follower, serving() as leader, linked(follower, leader) as client:
        assert await client.call(POST_TRANSFERS, b"x", soon()) == b"x"


async def test_call_is_retried_on_another_replica_after_its_connection_drops() -> None:
    asked = asyncio.Event()

    async def hang(_: bytes, __: Any) -> bytes:
        asked.set()
        await asyncio.sleep(60)
        return b""

    async with serving() as other, serving(hang) as address, linked(address, other) as client:
        calling = asyncio.create_task(client.call(POST_TRANSFERS, b"x", soon()))
        await asked.wait()
        for link in list(client._links._links.values())[:1]:  # type: ignore[union-attr]
            link.abort()
        assert await calling == b"x"


async def test_timed_out_call_is_cancelled_on_the_replica() -> None:
    given_up = asyncio.Event()

    async def hang(_: bytes, __: Any) -> bytes:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            given_up.set()
            raise
        return b""

    async with serving(hang) as address, linked(address) as client:
        with pytest.raises(CallFailed) as failed:
            await client.call(POST_TRANSFERS, b"x", soon(0.2))
        assert failed.value.fault.reason == Reason.FATE_UNKNOWN
        async with asyncio.timeout(5):
            await given_up.wait()


async def test_call_cancelled_before_it_starts_frees_its_concurrency_slot() -> None:
    server = ReplicaTransportServer(None, HELLO, dict.fromkeys(METHODS, echo), CallLimiter(1))
    link, transport = link_server._PeerConnection(server), Writes()
    link.connection_made(transport)
    asked = encode_request(7, 0, 1000, (), b"x") + b"x" + encode_request(7, CANCEL, 0, (), b"")
    said = HELLO + asked + encode_request(8, 0, 1000, (), b"y") + b"y"
    link.get_buffer(-1)[: len(said)] = said
    link.buffer_updated(len(said))
    assert len(link.tasks) == 1
    while link.tasks:
        await asyncio.sleep(0)
    assert transport.seen[-1].endswith(b"y") and server.calls.running == 0
    link.connection_lost(None)


async def test_binary_transport_calls_count_against_the_concurrency_limit() -> None:
    over = asyncio.Event()

    async def wait(_: bytes, __: Any) -> bytes:
        await over.wait()
        return b""

    async with serving(wait, calls_max=1) as address, linked(address) as client:
        calls = {asyncio.create_task(client.call(POST_TRANSFERS, b"", soon())) for _ in range(2)}
        (refused,), (served,) = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        with pytest.raises(CallFailed) as failed:
            await refused
        over.set()
        assert await served == b""
    assert (failed.value.fault.reason, failed.value.fault.logged) == (Reason.OVERLOADED, "no")


async def test_handler_exception_is_reported_as_an_unknown_outcome() -> None:
    async def break_down(_: bytes, __: Any) -> bytes:
        raise ZeroDivisionError

    async with serving(break_down) as address, linked(address) as client:
        with pytest.raises(CallFailed) as failed:
            await client.call(POST_TRANSFERS, b"", soon(0.3))
    assert failed.value.fault.logged == "unknown"


@pytest.mark.parametrize(
    "said",
    [
        encode_greeting("f" * 32, 0),
        encode_greeting(CLUSTER_ID, 1),
        b"GET / HTTP/1.1\r\nHost: a.long.name.of.somebody.else\r\n\r\n",
        HELLO + (FRAME_BYTES_MAX + 1).to_bytes(4, "little"),
        HELLO + (3).to_bytes(4, "little") + b"abc",
        HELLO + (11).to_bytes(4, "little") + b"\0\0\0\0\x77\0\0\0\0\0\0",
        HELLO + (13).to_bytes(4, "little") + b"\0\0\0\0\0\2\0\0\0\0\0\xc1\xc1",
    ],
)
async def test_invalid_or_foreign_connection_is_closed_without_affecting_others(said: bytes) -> None:
    async with serving() as address, linked(address) as client:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(said)
        async with asyncio.timeout(5):
            assert await reader.read() in {HELLO, HELLO + ANNOUNCED, b""}
        writer.close()
        assert await client.call(POST_TRANSFERS, b"x", soon()) == b"x"


async def test_connection_to_a_different_cluster_is_never_used() -> None:
    async with serving() as address:
        links = ReplicaConnectionPool(encode_greeting("e" * 32, 0), {API: address})
        for _ in range(20):
            assert links.get_ready_connection(API, POST_TRANSFERS) is None
            await asyncio.sleep(0.01)
        await links.close()


@pytest.mark.long
async def test_server_closes_a_connection_that_sends_no_greeting() -> None:
    async with serving() as address:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        async with asyncio.timeout(10):
            assert len(await reader.read()) == GREETING.size
        writer.close()


async def test_reads_use_a_separate_connection_from_writes() -> None:
    async with serving() as address, linked(address) as client:
        links = client._links
        assert links is not None
        async with asyncio.timeout(30):
            while links.get_ready_connection(API, READ_METHODS[0]) is None:
                await asyncio.sleep(0.005)
        assert (
            links.get_ready_connection(API, READ_METHODS[0])
            is links.get_ready_connection(API, READ_METHODS[-1])
            is not links.get_ready_connection(API, POST_TRANSFERS)
        )
        assert (await client.request(READ_METHODS[0], b"x", soon())).data == b"x"


async def test_replica_announces_its_methods_because_the_previous_release_has_fewer() -> None:
    async with serving() as address:
        reader, writer = await asyncio.open_connection(*split_address(address))
        writer.write(HELLO)
        expected = HELLO + bytes([6, 0, 0, 0, 0, 0, 0, 0, 0, len(METHODS)])
        assert await reader.readexactly(len(expected)) == expected
        writer.close()


async def test_oversized_response_fails_only_its_own_call() -> None:
    async def answer(data: bytes, _: Any) -> bytes:
        return bytes(int(bytes(data)))

    async with serving(answer) as address, linked(address) as client:
        with pytest.raises(CallFailed, match="request fewer items at a time") as failed:
            await client.call(POST_TRANSFERS, str(FRAME_BYTES_MAX).encode(), soon())
        assert failed.value.fault.code == faults.INVALID_ARGUMENT
        assert len(await client.call(POST_TRANSFERS, b"4000000", soon())) == 4_000_000


async def test_binary_transport_is_not_used_for_admin_rpcs_or_unknown_addresses() -> None:
    links = ReplicaConnectionPool(HELLO, {API: "127.0.0.1:2"})
    assert links.get_ready_connection(API, "/postingengine.v1.AdminService/DescribeCluster") is None
    assert links.get_ready_connection("127.0.0.1:9", POST_TRANSFERS) is None
    await links.close()


async def test_node_returns_the_same_response_over_binary_transport_and_grpc(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    section = config.groups[0]
    async with running_node(config):
        client = create_group_client(config, section)
        plain = GroupClient(0, [section.replicas[0].grpc])
        request = PostTransfersRequest(packed=bytes(128)).SerializeToString()
        by_grpc = await plain.call(POST_TRANSFERS, request, soon())
        assert client._links is not None
        while (link := client._links.get_ready_connection(section.replicas[0].grpc, POST_TRANSFERS)) is None:
            await asyncio.sleep(0.01)
        by_link = await link.call(POST_TRANSFERS, request, 5.0, ())
        await client.close()
        await plain.close()
    assert by_link == by_grpc
    assert PostTransfersResponse.FromString(by_link).faults


async def test_port_in_use_error_names_the_address(tmp_path: Path) -> None:
    async with serving() as address:
        server = ReplicaTransportServer(address, HELLO, dict.fromkeys(METHODS, echo), CallLimiter(1))
        with pytest.raises(Exception, match=f"{address} is in use"):
            await server.start()


@pytest.mark.long
async def test_client_uses_grpc_until_binary_transport_is_connected(tmp_path: Path) -> None:
    config = cluster(tmp_path)
    async with running_node(config):
        client = create_group_client(config, config.groups[0])  # its link is only being dialled
        answer = await client.call(POST_TRANSFERS, PostTransfersRequest(packed=bytes(128)).SerializeToString(), soon())
        await client.close()
    assert PostTransfersResponse.FromString(answer).faults
    assert isinstance(client._channels.choose(config.groups[0].replicas[0].grpc), grpc.aio.Channel)


async def test_nothing_is_posted_to_a_different_cluster_at_the_same_address(tmp_path: Path) -> None:
    own = cluster(tmp_path)
    other = msgspec.structs.replace(own, cluster_id="f" * 32)
    async with running_node(other) as node:
        debit, credit = identity(1), identity(2)
        await node.make_accounts(debit, credit)
        client = create_group_client(own, own.groups[0])
        request = PostTransfersRequest(transfers=[transfer(7, debit, credit)]).SerializeToString()
        with pytest.raises(grpc.aio.AioRpcError, match="belongs to another cluster"):
            await client.describe(own.groups[0].replicas[0].grpc, 5.0)  # as routers do every few seconds
        with pytest.raises(CallFailed) as failed:
            await client.call(POST_TRANSFERS, request, soon(1.0))
        await client.close()
        (asked,) = (await node.posting.GetTransfers(GetTransfersRequest(ids=[identity(7)]))).transfers
    assert failed.value.fault.logged is Logged.NO and asked.HasField("fault")
