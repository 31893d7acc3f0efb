"""Tests that conflicting cross-group writes end within one attempt, and with the outcomes of a serial order."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Sequence
from itertools import cycle, product

import pytest

from engine.core.cross_group.states import Step
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import id_of
from tests.support.router.split_cluster import SplitCluster, run_scenario

SWEEP = "flags=BALANCING_DEBIT"
FULL = "CREDIT_LIMIT_EXCEEDED"


def open_wallets(balances: Sequence[int], options: str = "") -> tuple[dict[str, int], str]:
    """Return the homes and the history of the wallets w0, w1 and so on, each in its own group."""
    lines = ["account bank"]
    for group, balance in enumerate(balances):
        lines.append(f"account w{group} limit=debits {options}")
        lines += [f"post bank w{group} {balance} id=fund{group}"] if balance else []
    return {"bank": 0} | {f"w{group}": group for group in range(len(balances))}, "\n".join(lines)


async def send_together(running: SplitCluster, requests: Sequence[str]) -> list[str]:
    """Send each request once, through both routers, so that all are prepared before any is decided."""
    running.simulated.wire.late = {node.address: 0.01 for node in running.simulated.nodes}
    return list(await asyncio.gather(*map(running.send, requests, cycle((ROUTER, OTHER_ROUTER)))))


async def read_available(running: SplitCluster, *accounts: str) -> list[int]:
    responses = [await running.send(f"read {account}", OTHER_ROUTER) for account in accounts]
    return [int(response.partition("available ")[2].partition(",")[0]) for response in responses]


async def send_after(delay_s: float, call: Awaitable[str]) -> str:
    await asyncio.sleep(delay_s)
    return await call


@pytest.mark.parametrize("balances", [(30, 20), (30, 20, 10)])
def test_ring_of_sweeps_leaves_the_last_swept_wallet_empty(balances: tuple[int, ...]) -> None:
    wallets = [f"w{group}" for group in range(len(balances))]

    async def scenario(running: SplitCluster) -> list[int]:
        requests = [f"post {wallets[index - 1]} {payee} 100 id=s{index} {SWEEP}" for index, payee in enumerate(wallets)]
        assert all(response.startswith("POSTED") for response in await send_together(running, requests))
        return await read_available(running, *wallets)

    available = run_scenario(*open_wallets(balances), scenario)
    assert (min(available), sum(available)) == (0, sum(balances))


def test_only_one_of_two_empty_wallets_that_pay_each_other_draws_on_its_credit() -> None:
    homes, history = open_wallets((0, 0))
    history += "\naccount c0 limit=debits overdraft=50\naccount c1 limit=debits overdraft=50"

    async def scenario(running: SplitCluster) -> list[int]:
        payment = "post w{0} w{1} 50 id=a{0} flags=BALANCING_DEBIT + post c{0} w{1} 50 id=b{0} flags=REMAINDER"
        await send_together(running, [payment.format(0, 1), payment.format(1, 0)])
        return await read_available(running, "c0", "c1")

    assert sorted(run_scenario(homes | {"c0": 0, "c1": 1}, history, scenario)) == [0, 50]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("groups", "count"), [(2, 20), (3, 21), pytest.param(2, 1000, marks=pytest.mark.long)])
def test_payments_in_a_ring_of_full_wallets_are_all_refused(groups: int, count: int) -> None:
    async def scenario(running: SplitCluster) -> str:
        payments = (f"post w{index % groups} w{(index + 1) % groups} 1 id=p{index}" for index in range(count))
        return await running.send(" ; ".join(payments))

    assert run_scenario(*open_wallets([5000] * groups, "balance_max=5000"), scenario).count(FULL) == count


@pytest.mark.long
def test_stream_of_payments_between_full_wallets_starves_no_payment() -> None:
    async def scenario(running: SplitCluster) -> list[str]:
        await send_together(running, ())
        calls = (running.send(f"post w{index % 2} w{1 - index % 2} 1 id=p{index}") for index in range(150))
        payments = [asyncio.ensure_future(send_after(index * 0.008, call)) for index, call in enumerate(calls)]
        await asyncio.sleep(len(payments) * 0.008)
        first_have_ended = all(payment.done() for payment in payments[:20])
        responses = await asyncio.gather(*payments)
        assert first_have_ended
        return responses

    assert Counter(run_scenario(*open_wallets((5000, 5000), "balance_max=5000"), scenario)) == {FULL: 150}


@pytest.mark.long
@pytest.mark.parametrize("payer", ["bank", "w1"])
def test_credit_overtakes_a_stream_of_sweeps_whose_locks_overlap(payer: str) -> None:
    async def scenario(running: SplitCluster) -> list[int]:
        await send_together(running, ())
        sweeps = (send_after(index * 0.01, running.send(f"post w0 w1 99 id=s{index} {SWEEP}")) for index in range(40))
        credit = send_after(0.05, running.send(f"post {payer} w0 5 id=credit", OTHER_ROUTER))
        assert all(response.startswith("POSTED") for response in await asyncio.gather(credit, *sweeps))
        return await read_available(running, "w0")

    assert run_scenario(*open_wallets((0, 5)), scenario) == [0]


def test_opposite_sweeps_of_a_crashed_router_free_their_wallets_and_post_on_retry() -> None:
    requests = [f"post w0 w1 100 id=s0 {SWEEP}", f"post w1 w0 100 id=s1 {SWEEP}"]

    async def scenario(running: SplitCluster) -> list[int]:
        running.crash_router_before(lambda call: call.has_step(Step.DECIDE, "s0"))
        await send_together(running, requests)
        for request in requests:
            assert (await running.send(request, OTHER_ROUTER)).startswith("POSTED")
        return await read_available(running, "w0", "w1")

    assert sorted(run_scenario(*open_wallets((30, 20)), scenario)) == [0, 50]


def test_payment_can_spend_a_release_that_only_its_coordinator_has_applied() -> None:
    homes, history = open_wallets((10, 0))

    async def scenario(running: SplitCluster) -> list[str]:
        running.before(lambda call: call.has_step(Step.COMMIT, "void"), lambda: asyncio.sleep(1))
        payment = send_after(0.3, running.send("post w0 bank 10 id=payment", OTHER_ROUTER))
        return list(await asyncio.gather(running.send("release w0 w1 0 id=void of=hold"), payment))

    assert run_scenario(homes, f"{history}\nreserve w0 w1 10 id=hold", scenario) == ["POSTED", "POSTED"]


def test_payment_from_sources_fits_a_maximum_balance_in_every_placement() -> None:
    homes, lines = {"bank": 0}, ["account bank"]
    for index, groups in enumerate(product((0, 1), repeat=3)):
        promo, cash, payee = accounts = f"promo{index}", f"cash{index}", f"payee{index}"
        homes.update(zip(accounts, groups, strict=True))
        lines += [f"account {promo} limit=debits overdraft=30", f"account {cash} limit=debits overdraft=500"]
        lines.append(f"account {payee} limit=debits balance_max=150")

    async def scenario(running: SplitCluster) -> list[int]:
        payment = "post promo{0} payee{0} 100 id=a{0} {1} + post cash{0} payee{0} 100 id=b{0} flags=REMAINDER"
        await send_together(running, [payment.format(index, SWEEP) for index in range(8)])
        return await read_available(running, *(f"payee{index}" for index in range(8)))

    assert run_scenario(homes, "\n".join(lines), scenario) == [100] * 8


def test_sealed_bucket_lets_a_recovery_worker_finish_the_transaction_that_a_recall_waits_for() -> None:
    homes, history = open_wallets((20, 20))

    async def scenario(running: SplitCluster) -> str:
        async def seal() -> None:
            for node in running.simulated.nodes:
                node.replica.recalls.turns.seals.renew([id_of("w1")], 0)

        running.before(lambda call: call.has_step(Step.DECIDE, "a"), seal)
        payment = asyncio.ensure_future(running.send("post w0 payer 1 id=a + post payer w1 1 id=b"))
        await asyncio.sleep(0.5)
        for _ in range(6):  # One sealed round follows another.
            await seal()
            await asyncio.sleep(0.5)
        assert not running.simulated.nodes[0].replica.machine.ledger_state.open_transaction_count
        return await payment

    assert run_scenario(homes | {"payer": 1}, f"{history}\naccount payer\nsplit w1", scenario) == "POSTED, POSTED"
