"""Tests that simple chains, reservations and dependent transfers travel in rounds without drivers."""

import asyncio
import random

import pytest

from engine.commit_driver.items import OriginalsItem
from engine.core.cross_group.states import State, Step
from engine.core.formats.records import AMOUNT_ALL, Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.pacing.waits import LOADED_ROUND_S_MAX, STALL_ROUNDS
from engine.peer.v1.peer_service_pb2 import PART_KIND_ORIGINALS, PART_KIND_STEPS, PART_KIND_TRANSFERS
from engine.rpc.faults import Logged, outcome_unknown, stale_placement
from router.cross_group import planning, transactions
from router.posting.rounds import ROUND_WAIT_S_MAX
from tests.model.group import freeze
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import id_of
from tests.support.router.fake_network import Weather
from tests.support.router.fake_router import STORM, run
from tests.support.router.four_groups import ACCOUNTS, FUNDS, FourGroups, expected_balances, transfer
from tests.support.router.single_pass import list_stale
from tests.support.seeds import seeds

POSTED, REPLAYED = (Outcome.POSTED, 0), (Outcome.POSTED, ResultFlag.REPLAYED)


@pytest.fixture(autouse=True)
def drivers(monkeypatch):
    """Let a few transfers of one payer use rounds, and return the ids of the transfers that got a driver."""
    monkeypatch.setattr("router.posting.pipeline.plan_tentative_pass", lambda *_, **__: None)
    monkeypatch.setattr("router.posting.pipeline.FEW_TRANSACTIONS_MAX", 1)
    ids, build_driver = [], transactions.build_driver

    def build(context, own):
        ids.append(own.transaction_id.rstrip(b"\0").decode())
        return build_driver(context, own)

    for module in (transactions, planning):
        monkeypatch.setattr(module, "build_driver", build)
    return ids


def build_row(name, kind, amount, original="", debit=0, credit=1):
    accounts = {"debit": ACCOUNTS[debit], "credit": ACCOUNTS[credit]}
    return row(name, **accounts, amount=amount, kind=kind, followed=original, timeout_s=60 * (kind is Kind.RESERVE))


async def post(cluster, rows):
    results = await cluster.dispatcher(rows).run()
    await cluster.router.lanes.background.drain()
    await cluster.network.settle()
    assert not results.faults and not list_stale(results)
    return results


def list_outcomes(results):
    return results.results[["outcome", "flags"]].tolist()


def count_reserved(cluster):
    return cluster.network.groups.account(0, ACCOUNTS[0]).debits_reserved


def test_reservations_commits_releases_and_reversals_need_no_driver(drivers):
    async def work():
        cluster = FourGroups()
        await post(cluster, [transfer("paid", 0, 1, 50)])
        drivers.clear()
        holds = await post(cluster, [build_row(name, Kind.RESERVE, 100) for name in "abc"])
        assert list_outcomes(holds) == [POSTED] * 3 and count_reserved(cluster) == 300
        endings = [
            build_row("part", Kind.COMMIT, 70, "a"),
            build_row("all", Kind.COMMIT, AMOUNT_ALL, "b"),
            build_row("none", Kind.RELEASE, 0, "c"),
            build_row("refund", Kind.REVERSE, 20, "paid"),
        ]
        results = await cluster.dispatcher(endings).run()
        assert list_outcomes(results) == [POSTED] * 4
        assert results.collect_moved(results.results)[0][1].tolist() == [
            100,
            0,
        ]
        assert cluster.balances()[:2] == [FUNDS - 200, FUNDS + 200] and count_reserved(cluster) == 0
        assert not drivers and not cluster.network.groups.open_states()

    run(work())


def test_decline_stays_in_its_rounds_while_repeated_and_orphaned_transfers_get_drivers(drivers):
    async def work():
        cluster = FourGroups()
        await post(cluster, [build_row("old", Kind.RESERVE, 10), build_row("used", Kind.RESERVE, 10)])
        rows = [
            build_row("new", Kind.RESERVE, 10),
            build_row("large", Kind.RESERVE, 2 * FUNDS),
            build_row("old", Kind.RESERVE, 10),
            build_row("used", Kind.RESERVE, 11),
            build_row("orphan", Kind.COMMIT, 1, "unknown"),
        ]
        cluster.network.sent.clear()
        assert list_outcomes(await post(cluster, rows)) == [
            POSTED,
            (Outcome.INSUFFICIENT_FUNDS, 0),
            REPLAYED,
            (Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, 0),
            (Outcome.FOLLOWED_MISSING, 0),
        ]
        assert drivers == ["old", "used", "orphan"] and count_reserved(cluster) == 30
        steps = [step for _, parts in cluster.network.sent for part in parts for step in part.steps]
        assert steps.count(Step.RESERVE) == len(rows)

    run(work())


@pytest.mark.parametrize("failing_step", [Step.RESERVE, Step.DECIDE, Step.HOLD])
def test_lost_response_to_an_array_reports_an_unknown_outcome_and_a_retry_reserves_once(failing_step):
    async def work():
        cluster, rows = FourGroups(), [build_row(name, Kind.RESERVE, 10) for name in "ab"]

        def lose_response(group, part):
            if failing_step not in part.steps:
                return None
            cluster.network.serve(group, part)
            return outcome_unknown("lost")

        cluster.network.intercept = lose_response
        results = await cluster.dispatcher(rows, timeout_s=2).run()
        assert [fault.logged for fault in results.faults.values()] == [Logged.UNKNOWN] * 2
        cluster.network.intercept = lambda *_: None
        assert list_outcomes(await post(cluster, rows)) == [REPLAYED] * 2 and count_reserved(cluster) == 20

    run(work())


def test_array_with_a_stale_placement_is_marked_for_rerouting():
    async def work():
        cluster = FourGroups()
        cluster.network.intercept = lambda *_: stale_placement("moved")
        results = await cluster.dispatcher([build_row(name, Kind.RESERVE, 10) for name in "ab"]).run()
        assert sorted(list_stale(results)) == [0, 1] and not results.faults

    run(work())


def test_prepared_array_of_a_cancelled_call_is_finished_without_recovery():
    async def work():
        cluster = FourGroups()
        cluster.network.delays_s[1] = 0.5
        call = asyncio.create_task(cluster.dispatcher([build_row(name, Kind.RESERVE, 10) for name in "ab"]).run())
        await asyncio.sleep(0.1)
        call.cancel()
        await asyncio.sleep(2)
        assert {logged.state for _, logged in cluster.network.groups.open_states()} == {State.HELD}

    run(work())


def build_purchase(name, payer=0, shop=1, collector=2, amount=100):
    return linked(transfer(name, payer, shop, amount), transfer(f"{name}-fee", shop, collector, 2))


def list_requests(cluster):
    return [(group, [step for part in parts for step in part.steps]) for group, parts in cluster.network.sent]


def test_payments_with_a_fee_need_no_driver_and_one_request_per_group_and_phase(drivers):
    async def work():
        cluster = FourGroups()
        results = await cluster.dispatcher([build_purchase("a"), build_purchase("b", 3), build_purchase("c")]).run()
        assert list_outcomes(results) == [POSTED] * 6 and results.log_indexes == dict.fromkeys(range(4), 1)
        assert cluster.balances() == [FUNDS - 200, FUNDS + 294, FUNDS + 6, FUNDS - 100]
        assert not drivers and not cluster.network.groups.open_states()
        prepares, commits = ([(0, [step] * 2), (1, [step] * 3), (3, [step])] for step in (Step.RESERVE, Step.COMMIT))
        assert list_requests(cluster) == [*prepares, (2, [Step.DECIDE] * 3), *commits]

    run(work())


def test_chain_that_credits_only_its_coordinator_responds_before_its_commit():
    async def work():
        cluster = FourGroups()
        chains = [linked(transfer(name, 0, 1, 10), transfer(f"{name}-tip", 0, 1, 1)) for name in "ab"]
        assert list_outcomes(await cluster.dispatcher(chains).run()) == [POSTED] * 4 and count_reserved(cluster) == 22
        await cluster.router.lanes.background.drain()
        assert cluster.balances()[:2] == [FUNDS - 22, FUNDS + 22] and count_reserved(cluster) == 0

    run(work())


@pytest.mark.parametrize(
    ("frozen_group", "outcomes"),
    [
        (0, [Outcome.DEBIT_ACCOUNT_FROZEN, Outcome.CHAIN_FAILED]),
        (1, [Outcome.CREDIT_ACCOUNT_FROZEN, Outcome.CHAIN_FAILED]),
        (2, [Outcome.CHAIN_FAILED, Outcome.CREDIT_ACCOUNT_FROZEN]),
    ],
)
def test_chain_that_any_group_refuses_leaves_its_array_whole_and_moves_nothing(drivers, frozen_group, outcomes):
    async def work():
        cluster = FourGroups()
        groups = cluster.network.groups
        slot = groups.setup.slots[frozen_group][ACCOUNTS[frozen_group]]
        groups.groups[frozen_group] = freeze(groups.groups[frozen_group], slot)
        payer, shop, collector = sorted({*range(4)} - {frozen_group})
        results = await post(cluster, [build_purchase("refused"), build_purchase("paid", payer, shop, collector)])
        assert list_outcomes(results) == [*((outcome, 0) for outcome in outcomes), POSTED, POSTED]
        assert cluster.balances() == expected_balances([(payer, shop, 100), (shop, collector, 2)], [True, True])
        assert drivers == ["refused"] and not groups.open_states()

    run(work())


def test_chain_that_needs_another_coordinator_than_its_last_payee_needs_no_driver(drivers):
    async def work():
        exchange = linked(transfer("exchange", 3, 1), transfer("in-return", 2, 0), transfer("tip", 0, 2))
        results = await post(FourGroups(), [build_purchase("a"), exchange, build_purchase("b")])
        assert list_outcomes(results) == [POSTED] * 7 and not drivers
        assert results.results["group"].tolist() == [2, 2, 3, 3, 3, 2, 2]

    run(work())


def build_refund(name, purchase, amount=100):
    fee = build_row(f"{name}-fee", Kind.REVERSE, 2, f"{purchase}-fee", 1, 2)
    return linked(fee, build_row(name, Kind.REVERSE, amount, purchase))


async def post_refundable_purchases(names):
    """Return a cluster whose groups answer the lookups of these purchases."""
    cluster, entries = FourGroups(), {}
    await post(cluster, [build_purchase(name) for name in names])
    for name in names:
        for leg_name, sides in ((name, (0, 1)), (f"{name}-fee", (1, 2))):
            accounts = (id_of(ACCOUNTS[group]) for group in sides)
            entries[id_of(leg_name)] = OriginalsItem.entry.pack(OriginalsItem.FOUND, *sides, 2, *accounts)

    def look_up(_, part):
        ids = [part.fields.payload[start : start + 16] for start in range(0, len(part.fields.payload), 16)]
        is_lookup = part.fields.kind == PART_KIND_ORIGINALS
        return b"".join(entries.get(key, bytes(OriginalsItem.entry.size)) for key in ids) if is_lookup else None

    cluster.network.intercept = look_up
    cluster.network.sent.clear()
    return cluster


def test_refunds_with_a_fee_need_no_driver_and_start_in_the_group_of_their_last_credit(drivers):
    async def work():
        cluster = await post_refundable_purchases("ab")
        results = await post(cluster, [build_refund(f"r{name}", name) for name in "ab"])
        assert list_outcomes(results) == [POSTED] * 4 and cluster.balances() == [FUNDS] * 4 and not drivers
        steps = (1, Step.RESERVE), (0, Step.RESERVE), (2, Step.DECIDE), (0, Step.COMMIT), (1, Step.COMMIT)
        assert list_requests(cluster) == [(0, []), (1, []), (2, []), *((group, [step] * 2) for group, step in steps)]

    run(work())


def test_driver_continues_a_refused_refund_under_the_coordinator_of_its_originals(drivers):
    async def work():
        cluster = await post_refundable_purchases("ab")
        results = await post(cluster, [build_refund("large", "a", 101), build_refund("fitting", "b")])
        assert [outcome == Outcome.POSTED for outcome, _ in list_outcomes(results)] == [False, False, True, True]
        assert results.results["group"].tolist() == [2] * 4 and drivers == ["large-fee"]
        assert cluster.balances() == [FUNDS - 100, FUNDS + 98, FUNDS + 2, FUNDS]
        assert not cluster.network.groups.open_states()

    run(work())


@pytest.mark.parametrize(("split_groups", "expected_drivers"), [((0, 2), []), ((0, 1), ["ra-fee", "rb-fee"])])
def test_refund_needs_a_driver_only_if_a_leg_has_two_split_accounts(drivers, split_groups, expected_drivers):
    async def work():
        cluster = await post_refundable_purchases("ab")
        cluster.network.split = [ACCOUNTS[group] for group in split_groups]
        cluster.router = cluster.network.router(cluster.network.split)
        results = await post(cluster, [build_refund(f"r{name}", name) for name in "ab"])
        assert list_outcomes(results) == [POSTED] * 4 and sorted(drivers) == expected_drivers

    run(work())


def test_refund_is_posted_by_a_driver_if_its_lookups_fail(drivers):
    async def work():
        cluster = FourGroups()
        await post(cluster, [build_purchase(name) for name in "ab"])
        results = await post(cluster, [build_refund(f"r{name}", name) for name in "ab"])
        assert list_outcomes(results) == [POSTED] * 4 and cluster.balances() == [FUNDS] * 4
        assert sorted(drivers) == ["ra-fee", "rb-fee"]

    run(work())


def test_slow_group_delays_only_its_own_chains_of_an_array():
    async def work():
        cluster = FourGroups()
        cluster.network.down.add(3)
        call = asyncio.create_task(post(cluster, [build_purchase("slow", 3), build_purchase("quick")]))
        await asyncio.sleep(0.2)
        assert cluster.balances() == [FUNDS - 100, FUNDS + 98, FUNDS + 2, FUNDS] and not call.done()
        cluster.network.down.clear()
        assert list_outcomes(await call) == [POSTED] * 4

    run(work())


def test_round_limits_its_steps_and_sends_whole_chains(monkeypatch, drivers):
    monkeypatch.setattr("router.posting.rounds.STEP_ROWS_MAX", 5)

    async def work():
        cluster = FourGroups()
        results = await post(cluster, [build_purchase(f"p{number}") for number in range(6)])
        assert list_outcomes(results) == [POSTED] * 12 and not drivers
        assert [steps for group, steps in list_requests(cluster) if group == 2] == [[Step.DECIDE] * 3] * 2

    run(work())


def test_call_joins_the_rounds_of_an_earlier_call_and_returns_after_its_own_last_round():
    async def work():
        cluster = FourGroups(Weather(late_s_max=0))
        cluster.network.delays_s = dict.fromkeys(range(4), 0.002)
        purchases = asyncio.create_task(cluster.dispatcher([build_purchase(name) for name in "ab"]).run_shared())
        await asyncio.sleep(0.001)
        await cluster.dispatcher([transfer(name, 2, 2) for name in "cd"]).run_shared()
        assert not purchases.done() and list_outcomes(await purchases) == [POSTED] * 4
        (parts,) = [parts for group, parts in cluster.network.sent if group == 2]
        assert [part.fields.kind for part in parts] == [PART_KIND_STEPS, PART_KIND_TRANSFERS]

    run(work())


def test_call_outlives_the_deadline_of_another_call_in_its_request():
    async def work():
        cluster = FourGroups()
        cluster.network.down.add(0)
        calls = [
            asyncio.create_task(cluster.dispatcher([build_purchase(prefix + name) for name in "ab"], timeout_s).run())
            for prefix, timeout_s in (("early", 2.1), ("late", 3.9))
        ]
        assert len((await calls[0]).faults) == 4
        cluster.network.down.clear()
        assert list_outcomes(await calls[1]) == [POSTED] * 4

    run(work())


@pytest.mark.parametrize("delay_s", [0.08, 20], ids=["distant", "frozen"])
def test_rounds_do_not_wait_twice_for_a_slow_group(delay_s):
    async def work():
        cluster, clock = FourGroups(Weather(late_s_max=0)), asyncio.get_running_loop().time
        cluster.network.delays_s = {0: 0.001, 1: 0.001, 2: 0.001, 3: delay_s}
        slow_calls, durations_s = [], []
        for number in range(12):
            slow_chains = [build_purchase(f"slow{number}{name}", 3, amount=3) for name in "ab"]
            slow_calls.append(asyncio.create_task(cluster.dispatcher(slow_chains).run()))
            started_s = clock()
            await cluster.dispatcher([build_purchase(f"quick{number}{name}", amount=3) for name in "ab"]).run()
            durations_s.append(clock() - started_s)
        assert max(durations_s) < 0.03 and max(durations_s[2:]) < 0.005
        for call in slow_calls:
            call.cancel()

    run(work())


async def warm_up(busy_s):
    """Return a cluster whose leaders have reported this load."""
    cluster = FourGroups(Weather(late_s_max=0))
    cluster.network.busy_s, cluster.network.delays_s = busy_s, dict.fromkeys(range(4), 0.001)
    for number in range(10):
        await post(cluster, [build_purchase(f"warm{number}-{payer}", payer, amount=3) for payer in (0, 3)])
    cluster.network.sent.clear()
    return cluster


@pytest.mark.parametrize(("busy_s", "decisions"), [(0.0, [1, 1]), (0.04, [2])], ids=["idle", "loaded"])
def test_late_group_costs_no_additional_request_if_the_leaders_are_loaded(busy_s, decisions):
    async def work():
        cluster = await warm_up(busy_s)
        cluster.network.delays_s[3] = 0.08
        await post(cluster, [build_purchase("quick"), build_purchase("late", 3)])
        return [len(steps) for group, steps in list_requests(cluster) if group == 2]

    assert run(work()) == decisions


def test_stalled_group_delays_a_round_for_a_bounded_time_whatever_load_the_leaders_report():
    async def work():
        cluster = await warm_up(busy_s=60)
        cluster.network.down.add(3)
        call = asyncio.create_task(post(cluster, [build_purchase("quick"), build_purchase("stalled", 3)]))
        await asyncio.sleep(ROUND_WAIT_S_MAX + STALL_ROUNDS * LOADED_ROUND_S_MAX)
        assert (2, [Step.DECIDE]) in list_requests(cluster)
        call.cancel()

    run(work())


def test_blocked_work_at_a_loaded_group_leaves_with_the_next_request_or_after_a_round():
    async def work():
        cluster, retries = await warm_up(busy_s=0.05), []
        lane = cluster.router.lanes[0]
        assert lane.is_loaded and not (await warm_up(busy_s=0)).router.lanes[0].is_loaded
        lane.retry_with_next_request(lambda: retries.append(len(cluster.network.sent)))
        await asyncio.sleep(0.03)
        assert not retries
        await post(cluster, [build_purchase("a"), build_purchase("b")])
        assert retries == [0], "the retry must be queued before the request leaves"
        lane.retry_with_next_request(lambda: retries.append(None))
        await asyncio.sleep(0.08)
        assert retries == [0, None]

    run(work())


def test_rounds_skip_a_distant_group_that_would_respond_within_their_wait():
    async def work():
        cluster, clock = FourGroups(Weather(late_s_max=0)), asyncio.get_running_loop().time
        cluster.network.delays_s = {0: 0.001, 1: 0.001, 2: 0.001, 3: 0.02}
        for number in range(12):
            slow_chains = [build_purchase(f"slow{number}{name}", 3, amount=3) for name in "ab"]
            slow_call, started_s = asyncio.create_task(cluster.dispatcher(slow_chains).run()), clock()
            await cluster.dispatcher([build_purchase(f"quick{number}{name}", amount=3) for name in "ab"]).run()
            duration_s = clock() - started_s
            await slow_call
        assert duration_s < 0.02

    run(work())


def test_shared_batch_reports_most_of_its_outcomes_before_its_last_rounds():
    async def work():
        partial_rows = []
        rows = [*(transfer(f"local{number}", 3, 3) for number in range(6)), build_purchase("last")]
        results = await FourGroups().dispatcher(rows).run_shared(lambda _, rows: partial_rows.append(rows.tolist()))
        assert partial_rows == [list(range(6))] and list_outcomes(results) == [POSTED] * 8

    run(work())


@pytest.mark.parametrize("seed", seeds(2, 40))
def test_chains_are_atomic_despite_network_faults_and_recovery(seed):
    async def work():
        cluster, rng = FourGroups(STORM, seed), random.Random(seed)
        purchases = [(*rng.sample(range(4), 3), rng.randrange(2, FUNDS)) for _ in range(12)]
        chains = [build_purchase(f"p{number}", *purchase) for number, purchase in enumerate(purchases)]
        call = asyncio.create_task(cluster.dispatcher(chains).run())
        while not (await asyncio.wait([call], timeout=rng.uniform(0, 0.4)))[0]:
            cluster.network.heal()
        outcomes = (await post(cluster, chains)).results["outcome"].tolist()
        assert call.result().results["outcome"].tolist() == outcomes
        legs = [leg for payer, shop, fees, amount in purchases for leg in ((payer, shop, amount), (shop, fees, 2))]
        is_posted = [outcome == Outcome.POSTED for outcome in outcomes]
        assert any(is_posted) and is_posted[::2] == is_posted[1::2]
        assert cluster.balances() == expected_balances(legs, is_posted) and not cluster.network.groups.unbalanced()

    run(work())


@pytest.mark.parametrize("seed", seeds(2, 40))
def test_array_outcomes_match_the_balances_despite_network_faults_and_recovery(seed):
    async def work():
        cluster, rng = FourGroups(STORM, seed), random.Random(seed)
        payments = [(*rng.sample((0, 1), 2), rng.randrange(1, FUNDS // 4)) for _ in range(24)]
        holds = [build_row(f"h{n}", Kind.RESERVE, amount + 5, "", *pair) for n, (*pair, amount) in enumerate(payments)]
        commits = [
            build_row(f"c{n}", Kind.COMMIT, amount, f"h{n}", *pair) for n, (*pair, amount) in enumerate(payments)
        ]
        for rows in (holds, commits):
            call = asyncio.create_task(post(cluster, rows))
            await asyncio.sleep(rng.uniform(0, 0.2))
            cluster.network.heal()
            outcomes = (await call).results["outcome"].tolist()
            assert (await post(cluster, rows)).results["outcome"].tolist() == outcomes
        is_posted = [outcome == Outcome.POSTED for outcome in outcomes]
        assert any(is_posted) and cluster.balances() == expected_balances(payments, is_posted)
        assert count_reserved(cluster) == 0 and not cluster.network.groups.unbalanced()

    run(work())
