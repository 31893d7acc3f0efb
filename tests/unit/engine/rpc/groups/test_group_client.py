import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager

import grpc
import pytest

from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Logged, Reason
from engine.rpc.groups import group_client
from engine.rpc.groups.group_client import GroupClient
from tests.support.ports import free_address

METHOD = "/test.Service/Call"

Answer = Callable[[bytes, "grpc.aio.ServicerContext[bytes, bytes]"], Awaitable[bytes]]


@asynccontextmanager
async def node(answer: Answer):  # type: ignore[no-untyped-def]
    server = grpc.aio.server()
    handler = grpc.unary_unary_rpc_method_handler(answer)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Service", {"Call": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


def soon(seconds: float = 30.0) -> float:
    return time.monotonic() + seconds


async def test_client_follows_the_leader_hint_from_a_follower() -> None:
    async def lead(request: bytes, _: object) -> bytes:
        return b"led " + request

    async with node(lead) as leader:

        async def follow(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
            await faults.abort(context, faults.unavailable(Reason.NOT_LEADER, "ask the leader", leader=leader))
            return b""

        async with node(follow) as follower:
            client = GroupClient(0, [follower, leader])
            assert await client.call(METHOD, b"x", soon()) == b"led x"
            await client.close()


async def test_unreachable_replica_is_skipped() -> None:
    async def lead(request: bytes, _: object) -> bytes:
        return request

    async with node(lead) as leader:
        client = GroupClient(0, ["127.0.0.1:1", leader])
        assert await client.call(METHOD, b"x", soon()) == b"x"
        await client.close()


async def test_non_retryable_fault_is_not_retried() -> None:
    calls = 0

    async def refuse(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        nonlocal calls
        calls += 1
        await faults.abort(context, faults.invalid(Reason.BATCH_EMPTY, "no transfers"))
        return b""

    async with node(refuse) as one:
        client = GroupClient(0, [one])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert failed.value.fault.reason == "BATCH_EMPTY"
    assert calls == 1


async def test_deadline_error_names_the_group() -> None:
    async def late(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await faults.abort(context, faults.deadline_passed("too late"))
        return b""

    async with node(late) as one:
        client = GroupClient(7, [one])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert failed.value.fault.message == "group 7: too late"


async def test_attempt_timeout_is_retried_until_the_caller_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_client, "ATTEMPT_S_MAX", 0.2)
    calls = 0

    async def catch_up(request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        nonlocal calls
        calls += 1
        if calls == 1:
            await asyncio.sleep(0.8 * (context.time_remaining() or 0.0))
            await faults.abort(context, faults.deadline_passed("retry with a longer one"))
        return request

    async with node(catch_up) as one:
        client = GroupClient(0, [one])
        assert await client.call(METHOD, b"x", soon()) == b"x"
        await client.close()
    assert calls > 1


async def test_read_only_call_is_not_limited_by_the_attempt_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    left_s = list[float | None]()

    async def answer(request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        left_s.append(context.time_remaining())
        return request

    async with node(answer) as one:
        client = GroupClient(0, [one])
        await client.call(METHOD, b"x", soon(600))
        monkeypatch.setattr(group_client, "is_read_only", METHOD.__eq__)
        await client.call(METHOD, b"x", soon(600))
        await client.close()
    assert [one is not None and one > 2 * group_client.ATTEMPT_S_MAX for one in left_s] == [False, True]


async def test_call_interrupted_by_a_reconnect_is_retried_on_the_new_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("engine.rpc.groups.channels.CHANNEL_DRAIN_S_MAX", 0.0)
    asked = asyncio.Event()

    async def answer(request: bytes, _: object) -> bytes:
        if not asked.is_set():
            asked.set()
            await asyncio.sleep(60)
        return request

    async with node(answer) as one:
        client = GroupClient(0, [one])
        calling = asyncio.create_task(client.call(METHOD, b"x", soon(3600)))
        await asked.wait()
        client.reconnect(None)  # type: ignore[arg-type]
        assert await asyncio.wait_for(calling, 30) == b"x"
        await client.close()


async def test_group_blocked_by_another_group_is_not_suspected_as_unresponsive() -> None:
    async def waits(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await faults.abort(context, faults.deadline_passed("group 3 has not decided")._replace(group=3))
        return b""

    async with node(waits) as one:
        client = GroupClient(7, [one])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert (failed.value.fault.group, client.responsiveness.is_suspected) == (3, False)
    assert failed.value.fault.message == "group 7: group 3 has not decided"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("second", "logged"),
    [
        (faults.deadline_passed("nobody logged it"), Logged.UNKNOWN),
        (faults.overloaded("too much waits"), Logged.UNKNOWN),
        (faults.stale_placement("accounts have moved"), Logged.UNKNOWN),
        (faults.invalid(Reason.BATCH_EMPTY, "no transfers"), Logged.NO),
    ],
)
async def test_later_error_does_not_hide_that_an_earlier_attempt_may_have_been_committed(
    second: Fault, logged: Logged
) -> None:
    told = [faults.outcome_unknown("it is on its way"), second]

    async def tell(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await faults.abort(context, told.pop(0) if told else second)
        return b""

    async with node(tell) as one:
        client = GroupClient(0, [one])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert failed.value.fault.logged is logged
    assert failed.value.fault.reason != Reason.PLACEMENT_STALE  # or it would be sent elsewhere as if it were new


@pytest.mark.parametrize("rejection", [faults.stale_placement("accounts have moved"), faults.IDS_NOT_CLAIMED])
async def test_write_with_outdated_routing_is_not_resent_after_a_lost_attempt(rejection: Fault) -> None:
    responses = [faults.outcome_unknown("it is on its way"), rejection, faults.invalid(Reason.BATCH_EMPTY, "resent")]

    async def respond(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await faults.abort(context, responses.pop(0))
        return b""

    async with node(respond) as address:
        client = GroupClient(0, [address])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert (failed.value.fault.reason, len(responses)) == (Reason.FATE_UNKNOWN, 1)
    assert faults.needs_explicit_claims(failed.value.fault) == (rejection is faults.IDS_NOT_CLAIMED)


async def test_write_that_needs_claims_is_not_resent_if_the_group_reports_an_unknown_outcome() -> None:
    responses = [faults.after_unknown(faults.IDS_NOT_CLAIMED), faults.invalid(Reason.BATCH_EMPTY, "resent")]

    async def respond(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        await faults.abort(context, responses.pop(0))
        return b""

    async with node(respond) as address:
        client = GroupClient(0, [address])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon())
        await client.close()
    assert faults.needs_explicit_claims(failed.value.fault)


async def test_missing_response_leaves_the_outcome_unknown() -> None:
    async def hang(_: bytes, __: object) -> bytes:
        await asyncio.sleep(60)
        return b""

    async with node(hang) as one:
        client = GroupClient(0, [one])
        with pytest.raises(CallFailed) as failed:
            await client.call(METHOD, b"", soon(0.3))
        await client.close()
    assert failed.value.fault.reason == Reason.FATE_UNKNOWN
    assert failed.value.fault.logged == "unknown"


async def test_request_that_expires_before_it_is_sent_does_not_mark_the_group_as_unresponsive() -> None:
    client = GroupClient(0, [free_address()])
    with pytest.raises(CallFailed) as failed:
        await client.call(METHOD, b"", soon(-1.0))
    await client.close()
    assert (failed.value.fault.reason, failed.value.fault.logged) == (Reason.DEADLINE_PASSED, "no")
    assert "group 0 is not known to be down" in failed.value.fault.message
    assert not client.responsiveness.is_suspected


@pytest.mark.long
async def test_connection_refused_is_reported_as_group_unreachable_and_definitely_not_applied() -> None:
    client = GroupClient(0, [free_address()])
    with pytest.raises(CallFailed) as failed:
        await client.call(METHOD, b"", soon(1.0))
    await client.close()
    assert (failed.value.fault.reason, failed.value.fault.logged) == (Reason.GROUP_UNREACHABLE, "no")


async def test_group_is_unresponsive_only_if_a_normally_prompt_call_is_overdue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_client, "GROUP_UNRESPONSIVE_S", 0.0)
    answers = asyncio.Event()

    async def wait(_: bytes, __: object) -> bytes:
        await answers.wait()
        return b""

    async with node(wait) as one:
        client = GroupClient(0, [one])
        assert not client.is_unresponsive, "nobody asked"
        read = asyncio.create_task(client.call(METHOD, b"", soon()))
        await asyncio.sleep(0.01)
        assert not client.is_unresponsive, "a read may have to wait for other groups"
        with client.expect_prompt_response():
            assert client.is_unresponsive
            answers.set()
            await client.call(METHOD, b"", soon())
        await read
        assert not client.is_unresponsive
        await client.close()
