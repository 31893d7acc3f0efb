"""Calls for a group that is down wait in the client, and delay no other call. The client runs in virtual time."""

import asyncio

import pytest

from engine.rpc.faults import fault_to_status
from engine.rpc.groups.outages import OutageDetector
from postingengine import AsyncClient, Outcome, Transfer, Unavailable
from postingengine.common.rows import RECORD
from postingengine.faults import decode_status
from postingengine.results import PACKED_RESULT
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.stream import AttemptFailed
from postingengine.v1.posting_service_pb2 import GetAccountsResponse, PostTransfersRequest, PostTransfersResponse
from tests.simulation.virtual_loop import virtually

PAYER, NEAR, FAR = (bytes([number]) * 16 for number in (1, 2, 3))
OUTAGE_S = 5
OUTAGE = fault_to_status(OutageDetector(2, list, None, None).build_fault(is_write=True))


@pytest.fixture(autouse=True)
def rejections(monkeypatch):
    """Replace the router with one that rejects the account FAR until `OUTAGE_S`, and list its rejections."""
    rejections = []

    def is_rejected(request):
        if is_down := FAR in request and asyncio.get_running_loop().time() < OUTAGE_S:
            rejections.append(request)
        return is_down

    async def post(_endpoint, request, *_):
        await asyncio.sleep(0.01)
        rows = RECORD.iter_unpack(PostTransfersRequest.FromString(request).packed)
        outcomes = [0 if is_rejected(row) else Outcome.POSTED for row in rows]
        if outcomes == [0]:
            raise AttemptFailed(decode_status(OUTAGE))
        return PostTransfersResponse(
            packed_results=b"".join(PACKED_RESULT.pack(0, 1, outcome, 0, 0) for outcome in outcomes),
            faults=[{"index": row, "status": OUTAGE} for row, outcome in enumerate(outcomes) if not outcome],
        )

    async def read(_endpoint, _path, request, _timeout_s):
        await asyncio.sleep(0.01)
        if not is_rejected(request):
            return b""
        if PAYER in request:
            return GetAccountsResponse(accounts=[{"fault": OUTAGE}]).SerializeToString()
        raise AttemptFailed(decode_status(OUTAGE))

    monkeypatch.setattr(Endpoint, "post", post)
    monkeypatch.setattr(Endpoint, "read", read)
    return rejections


async def post_batch(client, account, **options):
    (await client.post_batch([Transfer(PAYER, payee, 1, 1) for payee in (NEAR, account)], **options)).results()


CALLS = {
    "post": lambda client, account, **options: client.post(PAYER, account, 1, ledger=1, **options),
    "post chain": lambda client, account, **options: client.post_chain(
        [Transfer(PAYER, account, amount, 1) for amount in (1, 2)], **options
    ),
    "post batch": post_batch,
    "read": lambda client, account, **options: client.balances([account], **options),
    "read several": lambda client, account, **options: client.balances([account, PAYER], **options),
}


def run(scenario, **options):
    async def with_client():
        async with AsyncClient("127.0.0.1:1", spread_load=False, **options) as client:
            return await scenario(client)

    return virtually(with_client())


@pytest.mark.parametrize("kind", CALLS)
def test_waiting_calls_share_probes_leave_room_for_other_calls_and_finish_after_the_outage(kind, rejections):
    call, count = CALLS[kind], 300

    async def scenario(client):
        waiting = asyncio.gather(*(call(client, FAR, timeout_s=OUTAGE_S + 1.5) for _ in range(count)))
        await asyncio.sleep(1)
        rejections.clear()
        for _ in range(20):
            await call(client, NEAR, timeout_s=0.1)
            await asyncio.sleep(0.1)
        await waiting

    run(scenario, queue_transfers_max=100, backlog_s_max=0.1)
    assert 0 < len(rejections) < count / 10


@pytest.mark.parametrize("options", [{"fail_fast": True}, {"timeout_s": 2}], ids=["at once", "at the timeout"])
@pytest.mark.parametrize("kind", CALLS)
def test_fault_names_the_group_and_keeps_an_unknown_outcome(kind, options):
    with pytest.raises(Unavailable, match="group 2 does not answer") as raised:
        run(lambda client: CALLS[kind](client, FAR), **options)
    assert (raised.value.attempts == 1, raised.value.outcome_unknown) == ("fail_fast" in options, "post" in kind)


def test_close_waits_for_a_waiting_post_and_a_cancelled_post_is_not_sent_again(rejections):
    async def scenario(client):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(CALLS["post"](client, FAR), 0.1)
        await asyncio.sleep(1)
        assert len(rejections) == 1
        payment = asyncio.create_task(CALLS["post"](client, FAR))
        await asyncio.sleep(0.1)
        await client.close()
        assert payment.result().posted

    run(scenario)
