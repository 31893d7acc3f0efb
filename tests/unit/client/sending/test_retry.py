"""Tests that failed calls are retried with the same ids until the deadline, and that the fault then states whether the
outcome is unknown.
"""

import asyncio
import time
from collections import deque
from decimal import Decimal
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import grpc
import pytest

from engine.pacing.waits import time_to_answer_s
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from postingengine import (
    Account,
    AccountUpdate,
    AsyncClient,
    Client,
    DeadlineExceeded,
    InvalidItem,
    NotAdmitted,
    NotAllowed,
    Transfer,
    Unavailable,
    new_id,
    reading,
)
from postingengine import (
    Fault as ClientFault,
)
from postingengine.common.faults import ErrorStatus
from postingengine.sending.bulk import AttemptResults, BatchCall
from postingengine.sending.retry import Attempts, describe_timeout
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetAccountsResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    TransferAnswer,
)
from tests.support.clients.fakes import FakePosting, serving
from tests.support.fake_time import let_pass
from tests.support.ports import free_address

pytestmark = pytest.mark.usefixtures("patient_client")
A, B = bytes([1]) * 16, bytes([2]) * 16
OVERLOADED = faults.overloaded("the queue is full")
TOO_LATE = OVERLOADED._replace(retry_after_ms=60_000)
"""No further attempt fits before the deadline."""
NO_LEADER = faults.unavailable(Reason.NOT_LEADER, "no leader is known")
UNKNOWN_FATE = faults.outcome_unknown("leadership changed")
INVALID = faults.invalid("AMOUNT_ZERO", "amount is 0", field="amount")
FORBIDDEN = Fault(grpc.StatusCode.PERMISSION_DENIED.value[0], "ROLE_MISSING", "the role post is needed")


def ids_of(fake: FakePosting) -> list[list[bytes]]:
    return [[record[:16] for record in records] for records in fake.batches]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("fault", [OVERLOADED, NO_LEADER, UNKNOWN_FATE, None], ids=["full", "no", "unknown", "lost"])
async def test_failed_call_is_retried_with_the_same_ids(fault: Fault | None) -> None:
    fake = FakePosting()
    fake.call_faults = deque([fault, fault])
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1) for _ in range(3)))
    assert ids_of(fake) == [[result.id for result in results]] * 3
    assert fake.batches[0] == fake.batches[1] == fake.batches[2]
    assert fake.attempts == [1, 2, 3]


async def test_retry_after_a_lost_response_returns_a_replayed_result() -> None:
    fake = FakePosting()
    fake.call_faults = deque([None])
    async with serving(fake) as address, AsyncClient(address) as client:
        result = await client.post(A, B, 5, ledger=1)
    assert (result.posted, result.replayed) == (True, True)
    assert len(fake.stored) == 1


async def test_retry_waits_for_the_server_retry_after_delay() -> None:
    fake = FakePosting()
    fake.call_faults = deque([OVERLOADED._replace(retry_after_ms=200)])
    async with serving(fake) as address, AsyncClient(address) as client:
        started = time.monotonic()
        await client.post(A, B, 5, ledger=1)
    assert time.monotonic() - started >= 0.2
    assert len(fake.batches) == 2


async def test_transient_item_fault_retries_only_that_item() -> None:
    fake, ids = FakePosting(), [new_id().bytes for _ in range(5)]
    fake.item_faults = {ids[1]: deque([NO_LEADER, NO_LEADER]), ids[3]: deque([UNKNOWN_FATE])}
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1, id=one) for one in ids))
    assert all(result.posted for result in results)
    assert ids_of(fake) == [ids, [ids[1], ids[3]], [ids[1]]]
    assert fake.attempts == [1, 2, 3]


async def test_invalid_transfer_in_a_coalesced_batch_fails_only_its_own_caller() -> None:
    fake, ids = FakePosting(), [new_id().bytes for _ in range(4)]
    fake.item_faults = {ids[2]: deque([INVALID])}
    async with serving(fake) as address, AsyncClient(address) as client:
        results = await asyncio.gather(*(client.post(A, B, 5, ledger=1, id=one) for one in ids), return_exceptions=True)
    fault = results[2]
    assert isinstance(fault, InvalidItem)
    assert (fault.field, fault.reason, fault.item, fault.outcome_unknown) == ("amount", "AMOUNT_ZERO", 0, False)
    assert [one.posted for one in results if not isinstance(one, BaseException)] == [True] * 3
    assert len(fake.batches) == 1


async def test_invalid_leg_is_reported_by_its_index_in_the_chain() -> None:
    fake, legs = FakePosting(), [Transfer(A, B, 5, 1) for _ in range(3)]
    follows = INVALID._replace(field="", reason="CHAIN_INVALID")
    fake.item_faults = {legs[row].id: deque([fault]) for row, fault in enumerate((follows, INVALID, follows))}  # type: ignore[misc]
    async with serving(fake) as address, AsyncClient(address) as client:
        before = asyncio.create_task(client.post(A, B, 5, ledger=1))
        with pytest.raises(InvalidItem) as caught:
            await client.post_chain(legs)
        assert (await before).posted
    assert (caught.value.item, caught.value.field) == (1, "amount")
    assert str(caught.value) == f"item 1, amount: {INVALID.message}"


async def test_transient_fault_on_one_leg_retries_the_entire_chain() -> None:
    fake, legs = FakePosting(), [Transfer(A, B, 5, 1) for _ in range(3)]
    fake.item_faults = {legs[1].id: deque([NO_LEADER])}  # type: ignore[dict-item]
    async with serving(fake) as address, AsyncClient(address) as client:
        results, _ = await asyncio.gather(client.post_chain(legs), client.post(A, B, 5, ledger=1))
    assert all(result.posted for result in results)
    assert ids_of(fake)[1] == [leg.id for leg in legs]


async def test_post_fails_definitively_if_admission_control_rejected_every_attempt() -> None:
    fake = FakePosting()
    fake.call_faults = deque([OVERLOADED, OVERLOADED, TOO_LATE])
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        with pytest.raises(NotAdmitted) as caught:
            await client.post(A, B, 5, ledger=1)
    assert not caught.value.outcome_unknown
    assert caught.value.attempts == len(fake.batches) == 3


async def test_client_reports_an_unknown_outcome_if_any_attempt_may_have_reached_the_log() -> None:
    fake = FakePosting()
    fake.call_faults = deque([UNKNOWN_FATE, TOO_LATE])
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        with pytest.raises(Unavailable, match="retry with the same id") as caught:
            await client.post(A, B, 5, ledger=1)
    assert caught.value.outcome_unknown


async def test_batch_reports_an_unknown_outcome_if_only_an_earlier_attempt_may_have_reached_the_log() -> None:
    fake = FakePosting()
    fake.call_faults = deque([UNKNOWN_FATE, TOO_LATE])
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        with pytest.raises(Unavailable) as caught:
            (await client.post_batch([Transfer(A, B, 5, 1)])).results()
    assert (caught.value.attempts, caught.value.outcome_unknown) == (2, True)


async def test_invalid_item_fault_on_retry_clears_an_earlier_unknown_outcome() -> None:
    fake, id = FakePosting(), new_id().bytes
    fake.call_faults.append(UNKNOWN_FATE)
    fake.item_faults[id] = deque([INVALID])
    async with serving(fake) as address, AsyncClient(address) as client:
        with pytest.raises(InvalidItem) as caught:
            await client.post(A, B, 0, ledger=1, id=id)
        assert (caught.value.attempts, caught.value.outcome_unknown) == (2, False)


async def test_deadline_without_a_response_leaves_the_outcome_unknown() -> None:
    fake = FakePosting()
    fake.gate = asyncio.Event().wait
    async with serving(fake) as address, AsyncClient(address) as client:
        with pytest.raises(DeadlineExceeded) as caught:
            await client.post(A, B, 5, ledger=1, timeout_s=0.2)
    assert caught.value.outcome_unknown


async def test_timeout_message_includes_the_previous_server_error() -> None:
    cut_off = ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Stream removed")
    before = ErrorStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, "the disk is nearly full", "DISK_FULL", "no")
    told = describe_timeout(cut_off, before)
    assert told.message == "no answer came within the deadline; an earlier attempt failed: the disk is nearly full"
    assert told.code is grpc.StatusCode.DEADLINE_EXCEEDED and told.may_be_logged
    assert describe_timeout(cut_off, None).message == "no answer came within the deadline"
    assert describe_timeout(before, before) is before


async def test_each_post_has_its_own_deadline_in_a_shared_call() -> None:
    fake, gate = FakePosting(), asyncio.Event()
    fake.gate = gate.wait
    async with serving(fake) as address, AsyncClient(address) as client:
        patient = asyncio.create_task(client.post(A, B, 5, ledger=1))
        with pytest.raises(DeadlineExceeded):
            await client.post(A, B, 5, ledger=1, timeout_s=0.1)
        gate.set()
        assert (await patient).posted
    assert [len(records) for records in fake.batches] == [2]


@pytest.fixture
def one_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """What fails without a word of the engine is not asked again before any deadline."""
    monkeypatch.setattr("postingengine.sending.retry.BACKOFF_FIRST_S", 3600.0)
    monkeypatch.setattr("postingengine.sending.retry.BACKOFF_S_MAX", 3600.0)


@pytest.mark.usefixtures("one_attempt")
async def test_unreachable_server_raises_unavailable_at_the_deadline() -> None:
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(Unavailable, match=r"^127\.0\.0\.1:1 cannot be reached: Connection refused$"):
            await client.post(A, B, 5, ledger=1)
        let_pass(3600)  # a client that is closed waits until then


async def test_post_deadline_also_covers_the_ledger_lookup() -> None:
    amount, address = Decimal("1.00"), free_address()
    async with asyncio.timeout(40), AsyncClient(address, timeout_s=60) as client:
        for asked in (
            client.post(A, B, amount, ledger=1, timeout_s=0.1),
            client.post_chain([Transfer(A, B, amount, 1)], timeout_s=0.1),
            client.post_batch([Transfer(A, B, amount, 1)], timeout_s=0.1),
            client.create_account(Account(A, 1, overdraft_limit=amount), timeout_s=0.1),
            client.update_account(AccountUpdate(A, 1, 1, overdraft_limit=amount), timeout_s=0.1),
        ):
            with pytest.raises(ClientFault) as caught:
                await asked
            assert not caught.value.outcome_unknown
        with Client(address, timeout_s=60) as blocking:
            for post in (
                lambda: blocking.post(A, B, amount, ledger=1, timeout_s=0.1),
                lambda: blocking.post_chain([Transfer(A, B, amount, 1)], timeout_s=0.1),
            ):
                with pytest.raises(ClientFault):
                    await asyncio.to_thread(post)


@pytest.mark.usefixtures("one_attempt")
async def test_failed_read_does_not_report_an_unknown_outcome() -> None:
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(Unavailable) as caught:
            await client.balance(A)
    assert not caught.value.outcome_unknown and "same id" not in str(caught.value)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("changes", [False, True])
async def test_attempt_timeout_doubles_after_each_timed_out_attempt(
    monkeypatch: pytest.MonkeyPatch, changes: bool
) -> None:
    monkeypatch.setattr("postingengine.sending.retry.ATTEMPT_S_MAX", 0.01)
    allowed = list[float]()

    async def slow(_: Any, number: int, timeout_s: float) -> None:
        allowed.append(timeout_s)
        await asyncio.sleep(timeout_s)
        if number < 4:
            raise AttemptFailed(ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline passed"))

    endpoints = cast(Any, MagicMock(__len__=lambda _: 1))
    await Attempts(endpoints, asyncio.get_running_loop().time() + 60, changes=changes).run(slow)
    assert allowed[-1] == 0.08


async def test_read_is_retried_with_a_longer_timeout_after_a_per_item_timeout(monkeypatch):
    """A split account's balance takes two round trips to a slow group, and a router reports its timeout per item."""
    monkeypatch.setattr("postingengine.sending.retry.ATTEMPT_S_MAX", 3.0)
    needed_s, timeouts_s = 2 * 1.4, []
    timed_out = AccountAnswer(fault=faults.fault_to_status(faults.unavailable(Reason.GROUP_UNREACHABLE, "it is slow")))

    async def read(_path, _request, timeout_s):
        timeouts_s.append(timeout_s)
        let_pass(spent_s := min(needed_s, time_to_answer_s(timeout_s)))
        account = timed_out if spent_s < needed_s else AccountAnswer(state={"version": 1})
        return GetAccountsResponse(accounts=[account]).SerializeToString()

    reader = reading.ClientReader(MagicMock(__len__=lambda _: 1, choose=lambda **_: MagicMock(read=read)), dict)
    deadline_s = asyncio.get_running_loop().time() + 60
    response = await reader.read("GetAccounts", GetAccountsRequest(ids=[A]), GetAccountsResponse, deadline_s)
    assert (response.accounts[0].state.version, timeouts_s) == (1, [3.0, 6.0])


@pytest.mark.parametrize(
    "last_status",
    [
        ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Stream removed"),
        ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline passed", "DEADLINE_PASSED"),
        ErrorStatus(grpc.StatusCode.UNAVAILABLE, "group 0 did not answer in time", "GROUP_UNREACHABLE"),
    ],
)
async def test_timeout_of_the_last_read_retry_does_not_mask_an_earlier_per_item_error(monkeypatch, last_status):
    group_down = faults.unavailable(Reason.GROUP_UNREACHABLE, "group 1 is down")._replace(retry_after_ms=0)
    response = GetTransfersResponse(transfers=[TransferAnswer(fault=faults.fault_to_status(group_down))])
    call = AsyncMock(side_effect=[response.SerializeToString(), AttemptFailed(last_status)])
    endpoints = MagicMock(__len__=lambda _: 1, choose=lambda **_: MagicMock(read=call))
    monkeypatch.setattr(Attempts, "left_s", lambda _: (2.0, 0.05, 0.0)[call.await_count])
    with pytest.raises(ClientFault, match="group 1 is down") as caught:
        await reading.ClientReader(endpoints, dict).read("GetTransfers", GetTransfersRequest(), GetTransfersResponse, 0)
    assert caught.value.attempts == 2


@pytest.mark.parametrize(("last_attempt_s", "message"), [(0.02, "handshake failed"), (1.0, "no answer came")])
async def test_timeout_of_the_last_read_retry_does_not_mask_an_earlier_connection_error(
    monkeypatch, last_attempt_s, message
):
    refusal = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "handshake failed")
    timeout = ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
    attempt = AsyncMock(side_effect=[AttemptFailed(refusal), AttemptFailed(timeout)])
    monkeypatch.setattr(Attempts, "left_s", lambda _: (2.0, last_attempt_s, 0.0)[attempt.await_count])
    with pytest.raises(ClientFault, match=message):
        await Attempts(MagicMock(__len__=lambda _: 2), 0, changes=False).run(attempt)
    assert attempt.await_count == 2


async def test_a_timed_out_retry_of_a_batch_keeps_the_item_error_and_reports_an_unknown_outcome(monkeypatch):
    group_down = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "group 1 is down", "GROUP_UNREACHABLE", "no")
    timeout = AttemptFailed(ErrorStatus(grpc.StatusCode.DEADLINE_EXCEEDED, "Stream removed"))
    send = AsyncMock(side_effect=[AttemptResults(bytes(24), {0: group_down}, ()), timeout])
    items = MagicMock(ids=[bytes([1] * 16)], send=send, chain_of=lambda _: range(1))
    monkeypatch.setattr(Attempts, "left_s", lambda _: (2.0, 1.0, 0.0)[send.await_count])
    results = await BatchCall(MagicMock(__len__=lambda _: 1), items, 0).run()
    assert "group 1 is down" in str(results.faults[0])
    assert results.faults[0].outcome_unknown


@pytest.mark.parametrize("address", ["localhost", "tcp://localhost:7000", "localhost:port", "a b:1", "[::1]"])
def test_malformed_address_is_rejected_by_the_constructor(address: str) -> None:
    with pytest.raises(ValueError, match="write host:port"):
        AsyncClient(address)


@pytest.mark.parametrize("address", ["router-0.example:7000", "127.0.0.1:1, 127.0.0.1:2", "[::1]:7000", "unix:/tmp/s"])
def test_address_with_a_port_or_a_grpc_scheme_is_accepted(address: str) -> None:
    AsyncClient(address)


async def test_missing_role_fails_without_a_retry() -> None:
    fake = FakePosting()
    fake.call_faults = deque([FORBIDDEN])
    async with serving(fake) as address, AsyncClient(address) as client:
        with pytest.raises(NotAllowed, match="role"):
            await client.post(A, B, 5, ledger=1)
    assert len(fake.batches) == 1


async def test_client_uses_the_second_address_if_the_first_is_down_at_startup() -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(["127.0.0.1:1", address]) as client:
        assert (await client.post(A, B, 5, ledger=1)).posted
        assert (await client.ledgers())[1].code == "EUR"


async def test_client_fails_over_to_the_second_address_after_the_first_server_stops() -> None:
    first, second = FakePosting(), FakePosting()
    async with serving(second) as survivor:
        async with serving(first) as victim:
            client = AsyncClient(f"{victim}, {survivor}")
            assert (await client.post(A, B, 5, ledger=1)).posted
        assert (await client.post(A, B, 5, ledger=1)).posted
        await client.close()
    assert (len(first.batches), len(second.batches)) == (1, 1)


@pytest.mark.long
async def test_pending_post_succeeds_after_the_server_restarts() -> None:
    fake = FakePosting()
    async with serving(fake) as address:
        client = AsyncClient(address)
        assert (await client.post(A, B, 5, ledger=1)).posted
    post = asyncio.create_task(client.post(A, B, 5, ledger=1))
    await asyncio.sleep(0.3)
    async with serving(fake, address):
        assert (await post).posted
        await client.close()


async def test_unknown_outcome_fault_lists_the_ids_to_retry_including_generated_ones() -> None:
    fake, own = FakePosting(), new_id()
    fake.call_faults = deque([UNKNOWN_FATE._replace(retry_after_ms=60_000)] * 3)
    legs = [Transfer(A, B, 5, 1, id=own), *(Transfer(A, B, 5, 1) for _ in range(4))]
    told: list[Unavailable] = []
    async with serving(fake) as address:
        for post in (
            lambda client: client.post(A, B, 5, ledger=1),
            lambda client: client.post_chain(legs),
            lambda client: client.post_batch(legs[:2]),
        ):
            async with AsyncClient(address, timeout_s=4) as client:
                with pytest.raises(Unavailable) as caught:
                    await post(client)
                told.append(caught.value)
        async with AsyncClient(address) as client:
            again = await client.post(A, B, 5, ledger=1, id=told[0].ids[0])
    assert [list(one.ids) for one in told] == ids_of(fake)[:3]
    assert ids_of(fake)[3] == [again.id] == list(told[0].ids)
    assert str(told[0]).endswith(f"retry with the same id {again.id}")
    assert str(told[1]).endswith("and 2 more, see `ids`") and str(own) in str(told[1])
    assert told[2].ids[0] == own


async def test_admission_control_rejection_lists_no_ids_with_an_unknown_outcome() -> None:
    fake = FakePosting()
    fake.call_faults = deque([TOO_LATE])
    async with serving(fake) as address, AsyncClient(address, timeout_s=4) as client:
        with pytest.raises(NotAdmitted) as caught:
            await client.post(A, B, 5, ledger=1)
    assert (caught.value.ids, caught.value.outcome_unknown) == ((), False)


async def test_reads_over_the_concurrency_limit_queue_without_blocking_posts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reading, "CONCURRENT_READS_MAX", 1)
    monkeypatch.setattr(reading, "SLOT_HELD_S_MAX", 3600.0)
    has_come, may_end = asyncio.Event(), asyncio.Event()

    class Slow(FakePosting):
        async def ListLedgers(self, request: Any, context: Any) -> Any:  # noqa: N802 - the contract names it
            has_come.set()
            await may_end.wait()
            return await super().ListLedgers(request, context)

    async with serving(Slow()) as address, AsyncClient(address) as client:
        first, second = (asyncio.create_task(client.ledgers()) for _ in range(2))
        await has_come.wait()
        with pytest.raises(DeadlineExceeded, match="too many concurrent reads on this client") as failed:
            await client.ledgers(timeout_s=0.01)
        assert failed.value.retryable
        assert (await client.post(A, B, 1, ledger=1)).posted
        may_end.set()
        assert await first == await second


class BehindAProxy(FakePosting):
    """Takes three transfers in a call at most, and refuses more in the words that gRPC has for nginx's answer."""

    async def PostTransfers(self, request: Any, context: Any) -> Any:  # noqa: N802 - the contract names it
        if len(request.packed) > 3 * 128:
            self.attempts.append(request.attempt)
            await context.abort(grpc.StatusCode.UNKNOWN, "Received http2 header with status: 413")
        return await super().PostTransfers(request, context)


async def test_coalesced_batch_too_large_for_a_proxy_is_split_between_chains() -> None:
    fake, legs = BehindAProxy(), [Transfer(A, B, 5, ledger=1, id=new_id().bytes) for _ in range(7)]
    async with serving(fake) as address, AsyncClient(address, timeout_s=2) as client:
        await asyncio.gather(client.post_chain(legs[:3]), *map(client.post_transfer, legs[3:]))
    assert sorted(id for ids in ids_of(fake) for id in ids) == [one.id for one in legs]
    assert [one.id for one in legs[:3]] in ids_of(fake)


@pytest.mark.parametrize("method", ["post_batch", "post_chain"])
async def test_caller_batch_too_large_for_a_proxy_fails_without_a_retry(method: str) -> None:
    fake = BehindAProxy()
    async with serving(fake) as address, AsyncClient(address, timeout_s=2) as client:
        with pytest.raises(ClientFault, match="send smaller batches, or raise its limit; the outcome is unknown"):
            await getattr(client, method)([Transfer(A, B, 5, ledger=1) for _ in range(4)])
    assert fake.attempts == [1]


@pytest.mark.parametrize("timeout_s", [float("nan"), "5"])
async def test_non_numeric_timeout_is_rejected_before_sending(timeout_s: Any) -> None:
    fake = FakePosting()
    async with serving(fake) as address, AsyncClient(address) as client:
        with Client(address) as blocking:
            for call in (
                lambda: client.post(A, B, 5, ledger=1, timeout_s=timeout_s),
                lambda: asyncio.to_thread(blocking.post, A, B, 5, ledger=1, timeout_s=timeout_s),
                lambda: asyncio.to_thread(blocking.ledgers, timeout_s=timeout_s),
                lambda: asyncio.to_thread(Client, address, timeout_s=timeout_s),
            ):
                with pytest.raises(InvalidItem, match="it must be a number of seconds"):
                    await asyncio.wait_for(call(), 20)
    assert (fake.batches, fake.ledger_calls) == ([], 0)


async def test_batch_retry_finds_the_bounds_of_a_failed_chain_once_instead_of_once_per_leg(monkeypatch):
    group_down, legs = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "group 1 is down", "GROUP_UNREACHABLE", "no"), range(50)
    send = AsyncMock(return_value=AttemptResults(bytes(24 * len(legs)), dict.fromkeys(legs, group_down), ()))
    items = MagicMock(ids=[new_id().bytes for _ in legs], send=send, chain_of=MagicMock(return_value=legs))
    monkeypatch.setattr(Attempts, "left_s", lambda _: (2.0, 1.0, 0.0)[send.await_count])
    await BatchCall(MagicMock(__len__=lambda _: 1), items, 0).run()
    assert send.await_args.args[1] == list(legs)
    assert items.chain_of.call_count == send.await_count == 2
