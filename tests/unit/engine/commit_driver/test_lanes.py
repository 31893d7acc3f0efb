"""Tests when lanes send, what shares a request, and which items a fault reaches. All times are virtual."""

import asyncio
import random
from functools import wraps
from statistics import median

import pytest
from msgspec.structs import replace

from engine.commit_driver import background, lanes
from engine.commit_driver import lanes as latency
from engine.commit_driver.steps import StepRequestOptions
from engine.core.cross_group.states import Step
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.peer.v1.peer_service_pb2 import PartResponse
from engine.rpc.faults import Logged, Reason, invalid, outcome_unknown, overloaded, stale_placement
from engine.rpc.groups.group_client import CALLER_KEY
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_network import Weather
from tests.support.router.fake_router import run
from tests.support.router.four_groups import ACCOUNTS, FUNDS, GROUPS, FourGroups, transfer


def in_virtual_time(test):
    return wraps(test)(lambda **arguments: run(test(**arguments)))


@pytest.fixture
def cluster():
    return FourGroups(Weather(late_s_max=0))


def post(cluster, rows, caller="shop", timeout_s=30.0):
    sent_as = StepRequestOptions(((CALLER_KEY, caller),), 1)
    return asyncio.create_task(cluster.dispatcher([rows], timeout_s, sent_as).run())


async def time_post(cluster, rows):
    started_s = asyncio.get_running_loop().time()
    assert is_posted(await post(cluster, rows))
    return asyncio.get_running_loop().time() - started_s


def is_posted(*all_results):
    return all((results.results["outcome"] == Outcome.POSTED).all() for results in all_results)


def list_steps(cluster, group):
    """Return the steps of each request to a group."""
    return [
        [step for part in parts for step in part.steps] for target, parts in cluster.network.sent if target == group
    ]


@in_virtual_time
async def test_router_coalesces_transactions_of_different_kinds_and_callers_into_one_group_request(cluster):
    chain = linked(transfer("sale", 0, 1), transfer("fee", 0, 1))
    hold = row("hold", debit=ACCOUNTS[0], credit=ACCOUNTS[1], kind=Kind.RESERVE)
    calls = post(cluster, transfer("post", 0, 1), "a"), post(cluster, chain, "b"), post(cluster, hold, "c")
    assert is_posted(*await asyncio.gather(*calls))
    for _, (part,) in cluster.network.sent[:2]:
        assert list(zip(part.fields.callers, part.fields.caller_rows, strict=True)) == [("a", 1), ("b", 2), ("c", 1)]


@in_virtual_time
async def test_concurrent_cross_group_transfers_are_coalesced_into_two_requests_per_group_per_round(cluster):
    async def call_repeatedly(caller):
        debit, credit = caller % 4, (caller + 1 + caller // 4) % 4
        for cycle in range(5):
            await time_post(cluster, transfer(f"t{caller}-{cycle}", debit, credit))

    cluster.network.delays_s = {group: 0.002 + 0.0005 * group for group in GROUPS}
    await asyncio.gather(*map(call_repeatedly, range(12)))
    assert len(cluster.network.sent) <= len(GROUPS) * (2 * 5 + 1)


@in_virtual_time
async def test_router_pipelines_requests_to_distant_groups_so_callers_do_not_wait_for_each_other(cluster):
    cluster.network.delays_s, rng, calls = dict.fromkeys(GROUPS, 0.07), random.Random(1), []
    for number in range(60):
        await asyncio.sleep(rng.expovariate(80))
        calls.append(asyncio.create_task(time_post(cluster, transfer(f"t{number}", 0, 1))))
    assert median(await asyncio.gather(*calls)) < 2.2 * 0.07


@in_virtual_time
async def test_router_batches_instead_of_pipelining_requests_to_a_group_with_uneven_latency(cluster):
    cluster.network.weather, calls = Weather(late_s_max=0.04), []
    for number in range(100):
        await asyncio.sleep(0.01)
        calls.append(post(cluster, transfer(f"t{number}", 0, 1)))
    assert is_posted(*await asyncio.gather(*calls))
    assert len(list_steps(cluster, 0)) < 50


@in_virtual_time
async def test_slow_group_delays_transfers_between_other_groups_only_in_the_first_round(cluster):
    cluster.network.delays_s, slow_calls, durations_s = {3: 5}, [], []
    for number in range(5):
        slow_calls.append(post(cluster, transfer(f"slow{number}", 3, 2)))
        calls = [time_post(cluster, transfer(f"t{number}-{group}", group, 1 - group)) for group in (0, 1)]
        durations_s.append(max(await asyncio.gather(*calls)))
        await asyncio.sleep(0.1)
    assert durations_s[0] <= latency.PROCESSING_S_MAX and not any(durations_s[1:])
    assert is_posted(*await asyncio.gather(*slow_calls))


@in_virtual_time
async def test_router_prioritizes_prepared_transactions_and_drops_expired_new_ones_unprepared(cluster, monkeypatch):
    monkeypatch.setattr(lanes, "NEW_LOAD_IN_FLIGHT_MAX", 1)
    cluster.network.delays_s, first = {0: 1}, post(cluster, transfer("first", 0, 1))
    await asyncio.sleep(0.1)
    late, expired = (post(cluster, transfer(f"t{seconds}", 0, 1), timeout_s=seconds) for seconds in (1.5, 0.5))
    assert is_posted(await post(cluster, transfer("open", 1, 0)), await first)
    faults = [(await call).faults[0] for call in (late, expired)]
    assert [fault.reason for fault in faults] == [Reason.OVERLOADED, Reason.GROUP_UNREACHABLE]
    assert {fault.logged for fault in faults} == {Logged.NO}
    await cluster.router.lanes.background.drain()
    assert list_steps(cluster, 0) == [[Step.RESERVE], [Step.DECIDE], [Step.COMMIT]]


@in_virtual_time
async def test_router_prepares_nothing_if_its_send_queue_for_the_coordinator_is_full(cluster, monkeypatch):
    monkeypatch.setattr(lanes, "WAITING_LOAD_MAX", 1)
    _, rejected = await asyncio.gather(post(cluster, transfer("a", 1, 2)), post(cluster, transfer("b", 0, 1)))
    assert (rejected.faults[0].reason, rejected.faults[0].logged) == (Reason.OVERLOADED, Logged.NO)
    assert not list_steps(cluster, 0)


@pytest.mark.parametrize(
    ("group", "fault"),
    [
        (0, invalid(Reason.PLAN_DIFFERS, "a step is invalid")),
        (0, overloaded("no room", reason=Reason.DISK_NEARLY_FULL)),
        (1, stale_placement("an account is moving")),
    ],
)
@in_virtual_time
async def test_rejected_transaction_does_not_fail_the_others_coalesced_into_its_group_request(cluster, group, fault):
    cluster.network.intercept = lambda target, part: fault if target == group and b"bad" in part.rows else None
    calls = await asyncio.gather(*(post(cluster, transfer(name, 0, 1)) for name in ("a", "b", "bad", "c", "d")))
    assert list(map(is_posted, calls)) == [True, True, False, True, True]
    assert calls[2].faults[0].logged is (Logged.UNKNOWN if group else Logged.NO)


@in_virtual_time
async def test_outcome_stays_unknown_if_a_retry_is_rejected_after_an_ambiguous_first_attempt(cluster):
    cluster.network.intercept = lambda _, part: outcome_unknown("deposed") if part.is_combined else overloaded("busy")
    calls = await asyncio.gather(*(post(cluster, transfer(name, 0, 1)) for name in "ab"))
    assert [results.faults[0].logged for results in calls] == [Logged.UNKNOWN] * 2


@in_virtual_time
async def test_router_retries_a_decision_with_a_higher_attempt_number_if_the_coordinator_is_busy(cluster):
    cluster.network.intercept = lambda group, part: overloaded("busy") if group and part.fields.attempt < 3 else None
    assert is_posted(await post(cluster, transfer("a", 0, 1)))
    assert list_steps(cluster, 1) == [[Step.DECIDE]] * 3


@in_virtual_time
async def test_router_falls_back_to_one_request_per_caller_if_a_group_declines_a_coalesced_request(cluster):
    cluster.network.intercept = lambda _, part: PartResponse(must_wait=True) if part.is_combined else None
    assert is_posted(
        *await asyncio.gather(*(post(cluster, transfer(name, 0, 1), name[0]) for name in ("a1", "b", "a2")))
    )
    assert list(map(len, list_steps(cluster, 0))) == [3, 2, 1]


@in_virtual_time
async def test_corrupt_group_response_gives_an_unknown_outcome_and_later_transfers_still_post(cluster):
    responses = [None, None, b"damaged"]
    cluster.network.intercept = lambda *_: responses.pop()
    assert (await post(cluster, transfer("a", 0, 1))).faults[0].logged is Logged.UNKNOWN
    assert is_posted(await post(cluster, transfer("b", 0, 1)))


@in_virtual_time
async def test_background_commit_messages_piggyback_on_the_next_batched_request_to_the_group(cluster):
    for name in "ab":
        await post(cluster, transfer(name, 0, 1))
    await asyncio.gather(*(post(cluster, transfer(name, 0, 1)) for name in "cd"))
    assert list_steps(cluster, 0) == [[Step.RESERVE], [Step.RESERVE], 2 * [Step.COMMIT] + 2 * [Step.RESERVE]]


@pytest.mark.parametrize("small_rows_max", [1, 0], ids=["small", "bulk"])
@pytest.mark.parametrize(("pause_delays", "separate_requests"), [(2.5, 1), (background.DELAYS_MAX + 1, 3)])
@in_virtual_time
async def test_background_commit_messages_wait_for_the_next_batch_only_if_batches_follow_closely(
    cluster, monkeypatch, pause_delays, separate_requests, small_rows_max
):
    monkeypatch.setattr("router.posting.pipeline.SMALL_CALL_ROWS_MAX", small_rows_max)
    for number in range(4):
        await asyncio.sleep(pause_delays * background.DELAY_S)
        await asyncio.gather(*(post(cluster, transfer(f"{name}{number}", 0, 1)) for name in "ab"))
    assert list_steps(cluster, 0).count(2 * [Step.COMMIT]) == separate_requests
    await asyncio.sleep(1.01 * background.DELAY_S * (background.DELAYS_MAX if separate_requests == 1 else 1))
    assert list_steps(cluster, 0)[-1] == 2 * [Step.COMMIT]


@pytest.mark.parametrize(("posts_per_delay", "delays"), [(1, 1), (4, background.DELAYS_MAX)])
@in_virtual_time
async def test_background_commit_messages_are_postponed_repeatedly_only_under_continuous_traffic(
    cluster, posts_per_delay, delays
):
    number = 0
    while cluster.balances()[0] == FUNDS:
        await post(cluster, transfer(f"t{(number := number + 1)}", 0, 1))
        await asyncio.sleep(1.01 * background.DELAY_S / posts_per_delay)
    assert number == posts_per_delay * delays


@pytest.mark.parametrize("reader", ["the caller", "a waiting read"])
@in_virtual_time
async def test_background_commit_messages_are_sent_at_once_if_a_caller_needs_the_balances(cluster, reader):
    dispatcher = cluster.dispatcher([transfer("a", 0, 1)])
    dispatcher.batch = replace(dispatcher.batch, with_balances=reader == "the caller")
    await dispatcher.run()
    if reader == "a waiting read":
        cluster.router.lanes.background.hurry()
    await cluster.router.lanes.background.drain()
    assert cluster.balances()[0] == FUNDS - 1 and asyncio.get_running_loop().time() == 0


@pytest.mark.parametrize(
    ("second_caller", "response", "expected_parts"),
    [
        ("shop", None, [[Step.RESERVE, Step.COMMIT]]),
        ("bank", None, [[Step.COMMIT], [Step.RESERVE]]),
        ("shop", overloaded("busy"), [[Step.RESERVE, Step.COMMIT], [Step.COMMIT]]),
        ("shop", stale_placement("paused"), [[Step.RESERVE, Step.COMMIT], [Step.COMMIT], [Step.RESERVE]]),
        ("shop", PartResponse(must_wait=True), [[Step.RESERVE, Step.COMMIT], [Step.COMMIT], [Step.RESERVE]]),
    ],
)
@in_virtual_time
async def test_settlements_share_the_part_of_their_callers_runs_and_arrive_even_if_it_is_rejected(
    cluster, monkeypatch, second_caller, response, expected_parts
):
    monkeypatch.setattr("router.posting.pipeline.FEW_TRANSACTIONS_MAX", 0)
    assert is_posted(await post(cluster, transfer("first", 0, 1)))
    cluster.network.sent.clear()
    cluster.network.intercept = lambda _, part: response if len(part.steps) == 2 else None
    results = await post(cluster, transfer("second", 0, 1), second_caller)
    await asyncio.sleep(background.DELAY_S / 2)
    parts = [part.steps for group, sent in cluster.network.sent if group == 0 for part in sent]
    assert parts == expected_parts and is_posted(results) == (response != overloaded("busy"))
    await cluster.router.lanes.background.drain()
    assert not cluster.network.groups.open_states() and not cluster.router.lanes.background.left_to_recovery
