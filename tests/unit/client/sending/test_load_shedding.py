"""The asyncio client keeps working under overload, and rejects no call without overload.

The real client runs in virtual time against a cluster with a fixed capacity, so the results are reproducible.
"""

import asyncio
import pickle
import random
from collections import Counter
from functools import partial

import pytest

from engine.rpc import faults
from postingengine import AsyncClient, Fault, NotAdmitted, Outcome, Transfer, new_id
from postingengine.common.rows import RECORD
from postingengine.results import PACKED_RESULT
from postingengine.sending import retry
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.full_collections import FULL_COLLECTIONS
from postingengine.sending.load_shedding import BACKLOG_CALLS_MIN
from postingengine.sending.stream import BATCH_TIMED_OUT, AttemptFailed
from postingengine.v1.payment_pb2 import Payment as PaymentMessage
from postingengine.v1.posting_service_pb2 import GetAccountsResponse, PostTransfersRequest, PostTransfersResponse
from tests.simulation.virtual_loop import virtually

PAYER, PAYEE, UNAVAILABLE_PAYER = (bytes([number]) * 16 for number in (1, 2, 3))
CAPACITY_PER_S, TIMEOUT_S, ARRIVAL_INTERVAL_S = 500, 2, 0.02
GROUP_UNAVAILABLE = faults.fault_to_status(faults.outcome_unknown("the group has no leader"))


class Cluster:
    """Serves transfers and reads in order. It works on a request until the request finishes or times out."""

    def __init__(self):
        self.busy_until_s, self.latency_s, self.received_ids = 0.0, 0.01, set()
        self.capacity_per_s = CAPACITY_PER_S

    async def serve(self, items, timeout_s):
        now_s = asyncio.get_running_loop().time()
        finished_s = max(now_s, self.busy_until_s) + items / self.capacity_per_s
        self.busy_until_s = max(self.busy_until_s, min(finished_s, now_s + timeout_s))
        duration_s = finished_s + self.latency_s - now_s
        await asyncio.sleep(min(duration_s, timeout_s))
        if duration_s > timeout_s:
            raise AttemptFailed(BATCH_TIMED_OUT)

    async def post(self, request, timeout_s, *_):
        rows = list(RECORD.iter_unpack(PostTransfersRequest.FromString(request).packed))
        self.received_ids.update(row[0] for row in rows)
        outcomes = [0 if row[1] == UNAVAILABLE_PAYER else Outcome.POSTED for row in rows]
        await self.serve(outcomes.count(Outcome.POSTED), timeout_s)
        return PostTransfersResponse(
            packed_results=b"".join(PACKED_RESULT.pack(0, 1, outcome, 0, 0) for outcome in outcomes),
            faults=[{"index": row, "status": GROUP_UNAVAILABLE} for row, outcome in enumerate(outcomes) if not outcome],
        )

    async def read(self, _path, request, timeout_s):
        if UNAVAILABLE_PAYER in request:
            await asyncio.sleep(timeout_s)
            return GetAccountsResponse(accounts=[{"fault": GROUP_UNAVAILABLE}]).SerializeToString()
        await self.serve(1, timeout_s)
        return b""


@pytest.fixture(autouse=True)
def cluster(monkeypatch):
    cluster = Cluster()
    monkeypatch.setattr(Endpoint, "post", cluster.post)
    monkeypatch.setattr(Endpoint, "read", cluster.read)
    monkeypatch.setattr(retry, "random", random.Random(1))
    return cluster


async def pay(client, payer=PAYER, **options):
    await client.post(payer, PAYEE, 1, ledger=1, **options)


async def pay_with_fee(client):
    await client.post_chain([Transfer(PAYER, PAYEE, 1, 1), Transfer(PAYER, PAYEE, 1, 1)])


async def attempt(call):
    try:
        await call
    except (Fault, TimeoutError) as fault:
        return "rejected" if isinstance(fault, NotAdmitted) else "failed"
    return "succeeded"


def load(flow, rate_per_s, start_s, end_s):
    """Return a caller that starts `flow` on a schedule, and counts how the calls end."""

    async def caller(client):
        await asyncio.sleep(start_s)
        tasks = []
        for step in range(round((end_s - start_s) / ARRIVAL_INTERVAL_S)):
            while len(tasks) < round((step + 1) * ARRIVAL_INTERVAL_S * rate_per_s):
                tasks.append(asyncio.create_task(attempt(flow(client))))
            await asyncio.sleep(ARRIVAL_INTERVAL_S)
        return Counter(await asyncio.gather(*tasks))

    return caller


def run(*callers, **options):
    """Run the callers concurrently on one client, and return their results."""

    async def run_all():
        async with AsyncClient("127.0.0.1:1", timeout_s=TIMEOUT_S, spread_load=False, **options) as client:
            return await asyncio.gather(*(caller(client) for caller in callers))

    return virtually(run_all())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("overload", [1.5, 3, pytest.param(10, marks=pytest.mark.long)])
@pytest.mark.parametrize(("flow", "items"), [(pay, 1), (pay_with_fee, 2), (AsyncClient.ledgers, 1)])
def test_most_of_the_capacity_succeeds_under_overload_and_every_call_succeeds_after_it(flow, items, overload):
    capacity_per_s = CAPACITY_PER_S / items
    _, during, after = run(
        load(flow, overload * capacity_per_s, 0, 10),
        load(flow, overload * capacity_per_s, 10, 20),
        load(flow, capacity_per_s / 2, 22, 24),
    )
    assert during["succeeded"] >= 0.7 * 10 * capacity_per_s, during
    assert during["rejected"] > 2 * during["failed"], during
    assert after.keys() == {"succeeded"}


@pytest.mark.parametrize(("share", "defers"), [(0.5, False), (3, True)])
def test_only_an_overload_defers_full_garbage_collections(monkeypatch, share, defers):
    deferrals = []
    monkeypatch.setattr(FULL_COLLECTIONS, "defer", lambda: deferrals.append(1))
    run(load(pay, share * CAPACITY_PER_S, 0, 5))
    assert bool(deferrals) == defers


def test_rejected_post_is_never_sent_and_its_fault_allows_a_retry(cluster):
    rejections = {}

    async def pay_and_record(client):
        id = new_id().bytes
        try:
            await pay(client, id=id)
        except NotAdmitted as fault:
            rejections[id] = fault.reason, fault.outcome_unknown, fault.retryable, fault.attempts

    run(load(pay_and_record, 3 * CAPACITY_PER_S, 0, 5))
    assert set(rejections.values()) == {("QUEUE_FULL", False, True, 0)}
    assert cluster.received_ids and cluster.received_ids.isdisjoint(rejections)


@pytest.mark.parametrize(
    ("call", "invalid_call"),
    [
        (pay, lambda client: client.post_from([], PAYEE, 1, ledger=1)),
        (lambda client: client.balances([PAYER]), lambda client: client.balance(b"")),
        (lambda client: client.transfers([PAYER]), lambda client: client.transfers([b""])),
    ],
)
def test_call_is_rejected_before_its_request_is_built(call, invalid_call):
    async def caller(client):
        await asyncio.sleep(0.2)
        with pytest.raises(NotAdmitted) as rejection:
            await invalid_call(client)
        return rejection.value

    _, fault = run(load(call, 20_000, 0, 0.04), caller, backlog_s_max=0.1)
    assert fault.args == (fault.message,)
    assert pickle.loads(pickle.dumps(fault)).reason == "QUEUE_FULL"


def test_overload_that_causes_no_timeout_causes_no_rejection():
    (calls,) = run(load(pay, 3 * CAPACITY_PER_S, 0, 0.8))
    assert calls.keys() == {"succeeded"}


def test_calls_wait_during_an_outage_that_is_longer_than_their_timeout(cluster):
    async def interrupt_service(_):
        await asyncio.sleep(1)
        cluster.busy_until_s = 10

    _, calls = run(interrupt_service, load(pay, CAPACITY_PER_S / 2, 0, 6))
    assert calls.keys() == {"succeeded", "failed"}


@pytest.mark.long
def test_timeouts_of_an_unavailable_group_do_not_reject_the_payments_of_other_groups(cluster):
    cluster.latency_s = 0.3
    unavailable, available = run(
        load(partial(pay, payer=UNAVAILABLE_PAYER), 2 * CAPACITY_PER_S, 0, 5), load(pay, CAPACITY_PER_S / 2, 0, 5)
    )
    assert (unavailable.keys(), available.keys()) == ({"failed"}, {"succeeded"})


def test_call_with_a_much_longer_timeout_is_not_rejected():
    short, long = run(load(pay, 3 * CAPACITY_PER_S, 0, 6), load(partial(pay, timeout_s=60), 20, 0, 6))
    assert short["rejected"] and long.keys() == {"succeeded"}


def test_post_that_directly_follows_a_successful_post_is_not_rejected():
    pairs = set()

    async def pay_twice(client):
        pairs.add((await attempt(pay(client)), await attempt(pay(client))))

    run(load(pay, 3 * CAPACITY_PER_S, 0, 4), load(pay_twice, 50, 0, 4), backlog_s_max=0.3)
    assert pairs == {("succeeded", "succeeded"), ("rejected", "rejected")}


def test_retry_loop_without_a_pause_is_queued_instead_of_blocking_the_event_loop():
    async def pay_until_accepted(client):
        for _ in range(100):
            if await attempt(pay(client)) != "rejected":
                return
        pytest.fail("the retry loop never waits")

    others, _ = run(load(pay, 3 * CAPACITY_PER_S, 0, 2), load(pay_until_accepted, 20, 0, 2), backlog_s_max=0.1)
    assert others["rejected"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("flow", [pay, AsyncClient.ledgers])
def test_backlog_limit_rejects_the_excess_before_any_call_times_out(flow):
    (calls,) = run(load(flow, 3 * CAPACITY_PER_S, 0, 5), backlog_s_max=0.1)
    assert calls.keys() == {"succeeded", "rejected"}
    assert calls["succeeded"] >= 0.9 * 5 * CAPACITY_PER_S


@pytest.mark.long
def test_backlog_limit_ignores_the_payments_that_wait_for_an_unavailable_group():
    unavailable = load(partial(pay, payer=UNAVAILABLE_PAYER), CAPACITY_PER_S, 0, 2)
    _, available = run(unavailable, load(pay, CAPACITY_PER_S / 2, 0, 2), backlog_s_max=0.1)
    assert available.keys() == {"succeeded"}


@pytest.mark.parametrize("limit", [0, -1, float("nan"), "0.1"])
def test_backlog_limit_must_be_a_positive_number(limit):
    with pytest.raises(ValueError, match=r"backlog_s_max is .*; it must be a positive number of seconds"):
        AsyncClient("127.0.0.1:1", backlog_s_max=limit)


@pytest.mark.long
def test_reads_for_an_unresponsive_group_do_not_block_the_reads_for_other_groups():
    unresponsive, responsive = run(
        load(lambda client: client.balances([UNAVAILABLE_PAYER], timeout_s=6), CAPACITY_PER_S, 0, 5),
        load(lambda client: client.balances([PAYER], timeout_s=0.5), CAPACITY_PER_S / 2, 0, 5),
    )
    assert (unresponsive.keys(), responsive.keys()) == ({"failed"}, {"succeeded"})


@pytest.mark.long
def test_shedding_ends_even_if_the_normal_latency_exceeds_the_first_wait_limit(cluster):
    async def add_distant_capacity(_):
        await asyncio.sleep(5)
        cluster.capacity_per_s, cluster.latency_s = 100 * CAPACITY_PER_S, 0.4

    rate_per_s = 2 * CAPACITY_PER_S
    *_, soon_after, later = run(
        add_distant_capacity, *(load(pay, rate_per_s, *period_s) for period_s in ((0, 8), (8, 35), (35, 37)))
    )
    assert soon_after["rejected"] and later.keys() == {"succeeded"}


def test_short_overload_long_after_an_earlier_overload_is_queued_again():
    first, second = run(load(pay, 3 * CAPACITY_PER_S, 0, 5), load(pay, 3 * CAPACITY_PER_S, 10, 10.8))
    assert first["rejected"] and second.keys() == {"succeeded"}


@pytest.mark.long
@pytest.mark.parametrize("flow", [pay, AsyncClient.ledgers])
def test_callers_own_timeout_starts_the_shedding(flow):
    async def with_own_timeout(client):
        await asyncio.wait_for(flow(client, timeout_s=60), 1)

    # The cluster first works off the calls that were abandoned before the shedding started.
    _, calls = run(*(load(with_own_timeout, 3 * CAPACITY_PER_S, *period_s) for period_s in ((0, 8), (8, 10))))
    assert calls["succeeded"] >= 0.7 * 2 * CAPACITY_PER_S and calls["rejected"] > 2 * calls["failed"], calls


def test_impatient_caller_does_not_get_a_backfill_rejected():
    backfill = partial(AsyncClient.ledgers, timeout_s=60)
    impatient = load(lambda client: asyncio.wait_for(backfill(client), 0.1), 10, 1, 2)
    cancelled, calls = run(impatient, load(backfill, 2 * CAPACITY_PER_S, 0, 2))
    assert (cancelled.keys(), calls.keys()) == ({"failed"}, {"succeeded"})


@pytest.mark.long
def test_shedding_starts_before_a_long_timeout_if_the_backlog_slows_the_event_loop(cluster):
    cluster.capacity_per_s, rate_per_s, running = 100 * CAPACITY_PER_S, 400, set()

    async def read(client):
        # A call costs processor time, and the garbage collector makes that cost grow with the waiting calls.
        loop = asyncio.get_running_loop()
        loop.virtual_s += (0.5 + len(running) / 10_000) / rate_per_s
        running.add(task := asyncio.current_task())
        try:
            await client.ledgers(timeout_s=60)
            loop.virtual_s += 1.5 / rate_per_s
        finally:
            running.remove(task)

    async def caller(client):
        tasks = []
        while (now_s := asyncio.get_running_loop().time()) < 40:
            tasks += [asyncio.create_task(attempt(read(client))) for _ in range(int(now_s * rate_per_s) - len(tasks))]
            await asyncio.sleep(ARRIVAL_INTERVAL_S)
        return Counter(await asyncio.gather(*tasks))

    (calls,) = run(caller)
    assert calls.keys() == {"succeeded", "rejected"}, calls


async def test_a_backlog_of_payments_gets_further_payments_rejected(monkeypatch):
    monkeypatch.setattr(AsyncClient, "_post_payment_messages", lambda *_: asyncio.Event().wait())
    async with AsyncClient("127.0.0.1:1", backlog_s_max=0.01) as client:
        post = partial(client.post_payment_message, PaymentMessage(id="name:order"))
        backlog = [asyncio.create_task(post()) for _ in range(BACKLOG_CALLS_MIN)]
        await asyncio.sleep(0)
        await asyncio.sleep(0.05)
        with pytest.raises(NotAdmitted):
            await asyncio.wait_for(post(), 30)
        for task in backlog:
            task.cancel()
