"""Tests that plain posts travel as runs and settlements, and continue with ordinary steps wherever a run cannot."""

import asyncio
import random

import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.cross_group.states import Step
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.peer.v1.peer_service_pb2 import PART_KIND_RUNS
from engine.rpc.faults import Fault, Logged, Reason, outcome_unknown, overloaded, refused, stale_placement
from router.posting import pipeline
from router.posting.batch import Posting
from tests.model.group import freeze
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_network import Weather
from tests.support.router.fake_router import STORM, run
from tests.support.router.four_groups import (
    ACCOUNTS,
    FIRST_ATTEMPT,
    FUNDS,
    GROUPS,
    FourGroups,
    between_all_pairs,
    draw_payments,
    expected_balances,
    transfer,
)
from tests.support.router.single_pass import list_stale
from tests.support.seeds import seeds

NEW, REPLAYED = (Outcome.POSTED, 0), (Outcome.POSTED, ResultFlag.REPLAYED)
THREE_POSTS = [transfer(name, 0, 1, 10) for name in "abc"]
AFTER_THREE_POSTS = [FUNDS - 30, FUNDS + 30, FUNDS, FUNDS]


@pytest.fixture(autouse=True)
def send_batches_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a few transfers of one payer reach the driver together, as the transfers of a large batch do."""
    monkeypatch.setattr("router.posting.pipeline.plan_tentative_pass", lambda *_, **__: None)
    monkeypatch.setattr("router.posting.pipeline.FEW_TRANSACTIONS_MAX", 1)
    monkeypatch.setattr("router.posting.rounds.RUN_POSTS_MIN", 2)


async def post(cluster: FourGroups, rows: list[bytes], sent_as: StepRequestOptions = FIRST_ATTEMPT) -> Posting:
    """Post one call, and wait for everything that follows its response."""
    posted = await cluster.dispatcher(rows, sent_as=sent_as).run()
    await cluster.router.lanes.background.drain()
    await cluster.network.settle()
    return posted


def list_results(posted: Posting) -> list[tuple[int, int]]:
    assert not posted.faults and not list_stale(posted)
    return list(posted.results[["outcome", "flags"]].tolist())


def assert_at_rest(cluster: FourGroups, balances: list[int]) -> None:
    assert cluster.balances() == balances
    assert not cluster.network.groups.open_states() and not cluster.network.groups.unbalanced()


def fail_once(cluster: FourGroups, step: Step, fault: Fault) -> None:
    """Fail the first runs with this step and their retries, after applying them if the outcome is to be unknown."""
    payloads = []

    def intercept(group, part):
        if part.fields.kind != PART_KIND_RUNS or step not in part.steps:
            return None
        if part.is_combined and part.fields.attempt == 1:
            payloads.append(part.fields.payload)
        if len(payloads) == 1 and fault.logged is not Logged.NO:
            cluster.network.serve(group, part)
        return fault if len(payloads) == 1 else None

    cluster.network.intercept = intercept


def test_simple_cross_group_transfers_use_only_bulk_requests_and_return_coordinator_results() -> None:
    async def work() -> None:
        cluster = FourGroups()
        posted = await post(cluster, THREE_POSTS)
        assert list_results(posted) == [NEW] * 3
        requests = [(group, request.step_kinds) for group, request in cluster.network.run_requests]
        assert requests == [(0, {Step.RESERVE}), (1, {Step.DECIDE}), (0, {Step.COMMIT})]
        assert len(cluster.network.requests) == 3 and posted.log_indexes == {0: 1, 1: 1}
        decisions = [cluster.network.groups.state_of_id(1, name) for name in "abc"]
        assert posted.results[["position", "timestamp", "group"]].tolist() == [
            (decision.position, decision.timestamp_ns, 1) for decision in decisions if decision
        ]
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


@pytest.mark.parametrize("skipping_group", [0, 1])
@pytest.mark.parametrize("skipped_id", "abc")
def test_transfer_skipped_by_a_bulk_request_posts_once_via_per_transfer_two_phase_commit(
    skipping_group: int, skipped_id: str
) -> None:
    async def work() -> None:
        cluster = FourGroups()
        cluster.network.runs.forced_skips.add((skipping_group, skipped_id))
        assert list_results(await post(cluster, THREE_POSTS)) == [NEW] * 3
        assert cluster.network.runs.settled == [name for name in "abc" if name != skipped_id]
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


def test_bulk_cross_group_refusals_by_either_group_are_reported_and_leave_no_funds_reserved() -> None:
    async def work() -> None:
        cluster = FourGroups()
        groups = cluster.network.groups
        groups.groups[2] = freeze(groups.groups[2], groups.setup.slots[2][ACCOUNTS[2]])
        to_group_3 = [transfer(f"t{number}", 0, 3) for number in range(10)]
        rows = [transfer("a", 0, 1), transfer("large", 0, 1, 2 * FUNDS), transfer("frozen", 0, 2), *to_group_3]
        outcomes = [outcome for outcome, _ in list_results(await post(cluster, rows))]
        assert outcomes[:3] == [Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_ACCOUNT_FROZEN]
        assert len(cluster.network.runs.settled) == outcomes.count(Outcome.POSTED) == 11
        assert_at_rest(cluster, [FUNDS - 11, FUNDS + 1, FUNDS, FUNDS + 10])

    run(work())


def test_reservation_in_a_bulk_cross_group_batch_uses_per_transfer_two_phase_commit() -> None:
    async def work() -> None:
        cluster, hold = FourGroups(), row("hold", debit=ACCOUNTS[0], credit=ACCOUNTS[1], kind=Kind.RESERVE)
        assert list_results(await post(cluster, [hold, *THREE_POSTS])) == [NEW] * 4
        assert cluster.network.runs.settled == list("abc") and cluster.balances() == AFTER_THREE_POSTS

    run(work())


@pytest.mark.parametrize("attempt", [1, 2])
def test_bulk_cross_group_retry_is_replayed_and_an_id_reused_with_another_amount_is_a_conflict(attempt: int) -> None:
    async def work() -> None:
        cluster = FourGroups()
        first = await post(cluster, THREE_POSTS[:2])
        cluster.network.run_requests.clear()
        rows = [THREE_POSTS[0], transfer("b", 0, 1, 11), THREE_POSTS[2]]
        retry = await post(cluster, rows, FIRST_ATTEMPT._replace(attempt=attempt))
        assert list_results(retry) == [REPLAYED, (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, 0), NEW]
        assert retry.results[["position", "timestamp"]][0] == first.results[["position", "timestamp"]][0]
        assert bool(cluster.network.run_requests) == (attempt == 1)
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


@pytest.mark.parametrize(
    ("step", "fault", "reported", "retry_result"),
    [
        (Step.RESERVE, overloaded("busy"), Logged.NO, NEW),
        (Step.RESERVE, outcome_unknown("no response"), Logged.UNKNOWN, REPLAYED),
        (Step.DECIDE, overloaded("busy"), Logged.UNKNOWN, REPLAYED),
        (Step.DECIDE, outcome_unknown("no response"), Logged.UNKNOWN, REPLAYED),
    ],
)
def test_failed_cross_group_batch_reports_an_unknown_outcome_if_money_may_still_move(
    step: Step, fault: Fault, reported: Logged, retry_result: tuple[int, int]
) -> None:
    async def work() -> None:
        cluster = FourGroups()
        fail_once(cluster, step, fault)
        failed = await post(cluster, THREE_POSTS)
        assert [failed.faults[index].logged for index in range(3)] == [reported] * 3
        cluster.network.heal()
        assert_at_rest(cluster, [FUNDS] * 4 if reported is Logged.NO else AFTER_THREE_POSTS)
        assert list_results(await post(cluster, THREE_POSTS)) == [retry_result] * 3
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


@pytest.mark.parametrize(
    "fault", [overloaded("no room", reason=Reason.DISK_NEARLY_FULL), refused(Reason.CALL_UNKNOWN, "an old follower")]
)
def test_bulk_prepare_refused_for_a_full_disk_or_outdated_follower_is_retried_per_transfer(fault: Fault) -> None:
    async def work() -> None:
        cluster = FourGroups()
        fail_once(cluster, Step.RESERVE, fault)
        assert list_results(await post(cluster, THREE_POSTS)) == [NEW] * 3
        assert not cluster.network.runs.settled
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


def test_cross_group_batch_rejected_for_a_stale_group_map_is_marked_for_rerouting() -> None:
    async def work() -> None:
        cluster = FourGroups()
        fail_once(cluster, Step.RESERVE, stale_placement("accounts have moved"))
        posted = await post(cluster, THREE_POSTS)
        assert sorted(list_stale(posted)) == [0, 1, 2]
        assert_at_rest(cluster, [FUNDS] * 4)

    run(work())


def test_prepared_transfers_are_finished_by_recovery_if_their_batched_commit_message_fails() -> None:
    async def work() -> None:
        cluster = FourGroups()
        fail_once(cluster, Step.COMMIT, overloaded("busy", reason=Reason.NOT_READY))
        assert list_results(await post(cluster, THREE_POSTS)) == [NEW] * 3
        assert cluster.router.lanes.background.left_to_recovery == len(list(cluster.network.groups.open_states())) == 3
        cluster.network.heal()
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


def test_lost_response_to_a_cross_group_batch_does_not_post_twice() -> None:
    async def work() -> None:
        cluster = FourGroups()
        cluster.network.weather = Weather(answer_lost=0.6, twice=1.0)
        assert [outcome for outcome, _ in list_results(await post(cluster, THREE_POSTS))] == [Outcome.POSTED] * 3
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


@pytest.mark.parametrize(("small_rows_max", "request_count"), [(2, 2), (1, 1)], ids=["small", "bulk"])
def test_only_a_bulk_call_waits_for_a_slightly_slower_participant_to_share_one_decision_request(
    small_rows_max: int, request_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        cluster = FourGroups(Weather(late_s_max=0))
        cluster.network.delays_s = {0: 0.005, 1: 0.04}
        assert list_results(await post(cluster, [transfer("a", 0, 2), transfer("b", 1, 2)])) == [NEW] * 2
        assert [group for group, _ in cluster.network.sent].count(2) == request_count

    monkeypatch.setattr(pipeline, "SMALL_CALL_ROWS_MAX", small_rows_max)
    run(work())


@pytest.mark.parametrize("small_rows_max", [15, 1], ids=["small", "bulk"])
def test_slow_coordinator_does_not_delay_commits_of_the_batchs_transfers_to_other_groups(
    small_rows_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "SMALL_CALL_ROWS_MAX", small_rows_max)

    async def work() -> None:
        cluster = FourGroups()
        cluster.network.down.add(2)
        rows = [transfer(f"{group}-{number}", 0, group, 2) for number in range(5) for group in (1, 2, 3)]
        call = asyncio.create_task(post(cluster, rows))
        await asyncio.sleep(1)
        assert sorted(name[0] for name in cluster.network.runs.settled) == list("1111133333") and not call.done()
        cluster.network.down.clear()
        assert list_results(await call) == [NEW] * 15
        assert_at_rest(cluster, [FUNDS - 30, *[FUNDS + 10] * 3])

    run(work())


@pytest.mark.parametrize("slow_group", [0, 1])
def test_router_commits_prepared_bulk_transfers_even_if_their_call_is_cancelled(slow_group: int) -> None:
    async def work() -> None:
        cluster = FourGroups()
        cluster.network.down.add(slow_group)
        call = asyncio.create_task(post(cluster, THREE_POSTS))
        await asyncio.sleep(1)
        call.cancel()
        cluster.network.down.clear()
        await asyncio.sleep(1)
        assert_at_rest(cluster, AFTER_THREE_POSTS)

    run(work())


def test_ids_posted_concurrently_by_two_routers_are_new_on_one_and_replayed_on_the_other() -> None:
    async def work() -> None:
        cluster, other, rows = FourGroups(), FourGroups(), between_all_pairs("a")
        other.network, other.router = cluster.network, cluster.network.router()
        first, second = map(list_results, await asyncio.gather(post(cluster, rows), post(other, rows)))
        assert all(sorted(pair) == [NEW, REPLAYED] for pair in zip(first, second, strict=True))
        assert_at_rest(cluster, [FUNDS] * 4)

    run(work())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(3, 60))
def test_bulk_cross_group_balances_match_outcomes_despite_faults_mixed_versions_and_recovery(seed: int) -> None:
    async def work() -> None:
        cluster, rng = FourGroups(STORM, seed), random.Random(seed)
        payments, network = draw_payments(rng, 60), cluster.network
        rows = [transfer(f"t{index}", *payment) for index, payment in enumerate(payments)]
        network.runs.forced_skips |= {(rng.choice(GROUPS), f"t{rng.randrange(60)}") for _ in range(20)}
        calls = [asyncio.create_task(post(cluster, rows[start : start + 20])) for start in range(0, 60, 20)]
        await asyncio.sleep(rng.uniform(0, 0.2))
        network.heal()
        outcomes = [outcome for posted in await asyncio.gather(*calls) for outcome, _ in list_results(posted)]
        assert_at_rest(cluster, expected_balances(payments, [outcome == Outcome.POSTED for outcome in outcomes]))
        assert [outcome for outcome, _ in list_results(await post(cluster, rows))] == outcomes

    run(work())


@pytest.mark.parametrize(("chain_payee", "run_count"), [(2, 1), (3, 0)])
def test_posts_of_a_shared_batch_use_runs_if_its_chains_stay_in_their_groups(monkeypatch, chain_payee, run_count):
    monkeypatch.setattr("router.posting.rounds.RUN_POSTS_MIN", 256)

    async def scenario() -> None:
        cluster = FourGroups()
        for batch in range(pipeline.CLEAN_BATCHES_MIN + 1):
            chain = linked(*(transfer(f"leg{batch}-{leg}", 2, chain_payee, 1) for leg in range(2)))
            posts = [transfer(f"post{batch}-{index}", 0, 1, 1) for index in range(pipeline.FEW_TRANSACTIONS_MAX + 1)]
            assert list_results(await cluster.dispatcher([chain, *posts]).run_shared())[2:] == [NEW] * len(posts)
        await cluster.router.lanes.background.drain()
        assert sum(Step.RESERVE in runs.step_kinds for _, runs in cluster.network.run_requests) == run_count

    run(scenario())
