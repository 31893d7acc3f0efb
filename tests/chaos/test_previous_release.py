"""Tests upgrades from the previous release and rollbacks to it, with real processes of both releases under load.

Set PREVIOUS_RELEASE to a folder with the source of release 0.5.0, as `.ci/run` does. That source runs with this
checkout's dependencies. The tests are skipped without the variable.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Final
from uuid import UUID

import grpc
import lmdb
import msgspec
import pytest

from chaos.history import read_history
from chaos.judge.verdict import CheckResult, Verdict, judge
from chaos.workload.callers import FEES, PAYROLL
from chaos.workload.runner import RunPlan
from chaos.workload.runner import run as run_workload
from engine.core.formats.log_record import NEWEST_VERSION, read_format_version
from engine.exit_codes import ExitCode
from engine.storage.archive.manifest import is_archive, read_manifest
from engine.storage.journal.block import decode_block
from engine.storage.padding import PADDING_DATABASE
from engine.upgrade_gate.levels import LEVEL_12
from operations.common.connection import Server
from operations.common.reversible_upgrade import pin_formats
from postingengine import (
    Account,
    AccountFlag,
    AsyncClient,
    Client,
    Result,
    Transfer,
    id_of_name,
)
from postingengine.annotations import AnnotationResult
from postingengine.v1.admin_service_pb2 import ListOpenRequest, OpenChain
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.payment_caller import PaymentCaller
from tests.chaos.runs import BATCH_TRANSFERS, BatchCaller, PurchaseCaller, count_run_transfers, read_run_records
from tests.chaos.waits import at_rest, until_fallen
from tests.release import ninth, seventh
from tests.support.hash_seeds import CLUSTER_HASH_SEED
from tests.support.ports import LOOPBACK, free_address
from tests.support.processes import forked_servers
from tests.support.processes.backed_up_cluster import back_up
from tests.support.processes.caller import Caller
from tests.support.processes.calls import CALL_S, HEAL_S_MAX, PATIENT_CALL_S, open_channel, until_answered
from tests.support.processes.cluster import VERIFY_S_MAX, run
from tests.support.processes.mixed_caller import Ask, moved_by
from tests.support.storage.archives import read_blocks

CHECKOUT: Final = os.environ.get("PREVIOUS_RELEASE", "")
OLD_RELEASE: Final = Path(CHECKOUT)
SHORT_LOG_LIMITS: Final = "limits: {segment_bytes: 1400000, log_retained_bytes_min: 1, log_retained_bytes_max: 1400000}"
PREVIOUS_LEVEL: Final = LEVEL_12
PREVIOUS_RECORD_VERSION: Final = 23
GROUPS: Final = 2
STAGE_TRANSFERS: Final = 6 * BATCH_TRANSFERS
"""The number of transfers that are answered in each stage of an upgrade."""
CALL_PAUSE_S: Final = 0.6
"""The pause before each call of the load. It keeps the history short, because every request is resent twice."""
UNANSWERED_REQUESTS_MAX: Final = 4 * BATCH_TRANSFERS
CHAOS_RATE: Final = 20.0
"""The scenarios that the chaos workload starts per second."""
STAGE_HISTORY_LINES: Final = 200
"""The requests and responses that the chaos workload records after each fault."""
PAUSE_S: Final = 1.0
BANK, *PEOPLE = (id_of_name(f"scheme:{number}") for number in range(7))

pytestmark = [pytest.mark.long, pytest.mark.skipif(not CHECKOUT, reason="PREVIOUS_RELEASE names no checkout")]

OpenCluster = Callable[[Path], MixedCluster]


class RetryingCaller(BatchCaller):
    """A caller that bounds its unanswered requests, because slow restarts would pile up more than a check can retry."""

    def _new_ask(self) -> Ask:
        return self.books.unknown.pop(0) if len(self.books.unknown) > UNANSWERED_REQUESTS_MAX else super()._new_ask()

    async def _post(self, stub, asks, call_s=CALL_S) -> bool:
        if call_s == CALL_S:  # `settle` has a longer timeout, and needs no pause.
            await asyncio.sleep(CALL_PAUSE_S)
        return await super()._post(stub, asks, call_s)


@pytest.fixture
def open_old_cluster() -> Iterator[OpenCluster]:
    """Return a function that starts the cluster in a folder with the previous release."""
    clusters = list[MixedCluster]()

    def start(folder: Path) -> MixedCluster:
        path = folder / "cluster.yml"
        path.write_text(re.sub(re.escape(LOOPBACK) + r":\d+", lambda _: free_address(), path.read_text()))
        clusters.append(cluster := MixedCluster.of(folder))
        cluster.programs = dict.fromkeys((*cluster.nodes, *cluster.routers), OLD_RELEASE)
        cluster.start(*cluster.programs)
        for name in cluster.programs:
            cluster.until_serving(name)
        if "\nstandby:" not in path.read_text():
            wait_for_leaders(cluster)
        return cluster

    yield start
    for cluster in clusters:
        cluster.close()


def wait_for_leaders(cluster: MixedCluster) -> None:
    """Read from every group, because a new cluster's processes serve before their groups have elected leaders."""
    with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
        list(client.find_accounts())


def run_old(*arguments: object) -> None:
    """Run a command of the previous release, which must succeed."""
    result = forked_servers.run(*map(str, arguments), timeout_s=VERIFY_S_MAX, release=OLD_RELEASE)
    assert result.returncode == 0, result.stdout + result.stderr


def init_old(folder: Path, replicas: int, routers: int, groups: int = GROUPS) -> Path:
    """Write a cluster.yml with the previous release, and return its folder."""
    run_old("init", "--folder", folder, "--groups", groups, "--replicas", replicas, "--routers", routers)
    path = folder / "cluster.yml"
    path.write_text(re.sub(r"^hash_seed: .*$", f"hash_seed: {CLUSTER_HASH_SEED}", path.read_text(), flags=re.MULTILINE))
    return folder


async def restart(cluster: MixedCluster, *names: str, is_old: bool = False) -> None:
    """Restart processes one at a time with the code under test, or with the previous release."""
    for name in names:
        if name in cluster.running:
            assert await asyncio.to_thread(cluster.stop, name) == [0], cluster.outputs()
        cluster.programs.pop(name, None)
        if is_old:
            cluster.programs[name] = OLD_RELEASE
        cluster.start(name)
        await asyncio.to_thread(cluster.until_serving, name)


async def wait_until(condition: Callable[[], object]) -> None:
    """Poll a blocking condition without stopping the load."""
    async with asyncio.timeout(HEAL_S_MAX):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(0.1)


async def wait_for_transfers(caller: BatchCaller) -> None:
    """Wait until the running load has received `STAGE_TRANSFERS` more outcomes."""
    target_count = len(caller.books.told) + STAGE_TRANSFERS
    await wait_until(lambda: len(caller.books.told) >= target_count)


@asynccontextmanager
async def load(cluster: MixedCluster, caller: BatchCaller, *routers: str) -> AsyncIterator[asyncio.Task[None]]:
    """Send batches and single requests through the named routers until the block exits."""
    caller.use_routers([cluster.address_of(name) for name in routers])
    stopped = asyncio.Event()
    task = asyncio.create_task(caller.ask_until(stopped, tasks=2, batch=BATCH_TRANSFERS))
    single_posts = asyncio.create_task(caller.ask_until(stopped, tasks=1, batch=1))
    try:
        yield task
    finally:
        stopped.set()
        await asyncio.gather(task, single_posts)


async def open_caller(cluster: MixedCluster) -> BatchCaller:
    """Return a caller with funded accounts, whose requests are mostly plain posts."""
    caller = RetryingCaller([cluster.router], seed=1)
    caller.plain_share = 0.7
    await caller.open_accounts()
    return caller


async def check_books(cluster: MixedCluster, caller: BatchCaller, router: str) -> None:
    """Retry all unanswered requests through a router, and compare the balances with the outcomes."""
    caller.use_routers([cluster.address_of(router)])
    await caller.settle()
    await at_rest(caller)
    assert await caller.check_balances() + await caller.check_audits(GROUPS) == [], cluster.outputs()


async def retry_runs_through_old_router(cluster: MixedCluster, caller: BatchCaller, point: str) -> None:
    """Crash the new router at a failpoint, and have the old router repeat both its answered and unanswered requests."""
    cluster.kill("router")
    cluster.start("router", environment={"POSTING_ENGINE_FAILPOINT": f"{point}:5"})
    cluster.until_serving("router")
    answered_count, plain_share, caller.plain_share = len(caller.books.told), caller.plain_share, 1.0
    async with load(cluster, caller, "router") as task:
        await until_fallen(cluster, caller, task, point)
    caller.plain_share = plain_share
    assert caller.books.unknown
    await check_books(cluster, caller, "router1")
    assert await caller.check_answers(caller.books.told[answered_count:]) == []
    await restart(cluster, "router")


async def switch_group_with_open_transactions(cluster: MixedCluster, caller: BatchCaller, *, is_old: bool) -> None:
    """Move group 0 and one router to the other release, which must finish the transactions that were left open.

    Group 1 and `router1` keep their release.
    """
    async with load(cluster, caller, *cluster.routers):
        await restart(cluster, "router", "a", is_old=is_old)
        await wait_for_transfers(caller)
    async with load(cluster, caller, "router1") as task:
        await run_new(cluster, "lead", "b")
        await wait_for_transfers(caller)
        await crash_coordinator(cluster, caller, task)
    cluster.kill("router1")
    await restart(cluster, "b", "c", is_old=is_old)
    assert await list_open_transactions(cluster, 0)
    cluster.start("1a", "router1")
    await check_books(cluster, caller, "router")


async def crash_coordinator(cluster: MixedCluster, caller: BatchCaller, task: asyncio.Task[None]) -> None:
    """Crash group 1 between a prepare and its decision, so that group 0 keeps an open transaction.

    A kill at a random time is not enough, because a router sends no prepare after it has noticed the outage.
    """
    point = "node-before-decide-logged"
    cluster.kill("1a")
    async with asyncio.timeout(HEAL_S_MAX):
        while True:  # The decision may be a refusal, for which group 0 has prepared nothing.
            cluster.start("1a", environment={"POSTING_ENGINE_FAILPOINT": f"{point}:3"})
            await until_fallen(cluster, caller, task, point)
            if await list_open_transactions(cluster, 0):
                return


async def run_new(cluster: MixedCluster, *arguments: str) -> str:
    """Run a command of the code under test, which must succeed, and return its output."""
    options = ("--folder", str(cluster.folder), "--deadline", str(HEAL_S_MAX))
    result = await asyncio.to_thread(run, *arguments, *options, timeout_s=600)
    assert result.returncode == 0, result.stderr + cluster.outputs()
    return result.stdout


async def upgrade_reversibly(cluster: MixedCluster) -> None:
    """Run `upgrade --reversible`, and act as the service manager that restarts each process with the new release."""
    (requests := cluster.folder / "restarts").touch()
    command = f"""sh -c 'echo "$@" >> "$0"' '{requests}'"""
    upgrade, done_count = asyncio.create_task(run_new(cluster, "upgrade", "--reversible", "--restart", command)), 0
    while not upgrade.done():
        for line in requests.read_text().splitlines()[done_count:]:
            kind, number, replica, *_ = line.split()
            await restart(
                cluster, cluster.routers[int(number)] if kind == "router" else f"{int(number) or ''}{replica}"
            )
            done_count += 1
        await asyncio.sleep(0.1)
    await upgrade


async def test_upgrade_rollback_and_finalized_second_upgrade_under_load_lose_no_transfer(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_uneven_old(tmp_path / "cluster"))
    caller = await open_caller(cluster)

    # The first upgrade. The old router retries the new router's requests before and after group 1 is upgraded.
    # The first command runs on the main thread, because the fork server ends with the thread that started it.
    pinning = run("upgrade", "--reversible", "--no-restart", "--server", cluster.router, timeout_s=HEAL_S_MAX)
    assert f"format level {PREVIOUS_LEVEL}" in pinning.stdout, pinning.stderr
    await switch_group_with_open_transactions(cluster, caller, is_old=False)
    await retry_runs_through_old_router(cluster, caller, "router-before-decide-sent")
    async with load(cluster, caller, *cluster.routers):
        await restart(cluster, "1a")
        await wait_for_transfers(caller)
    for point in ("router-before-decide-sent", "router-after-decide-sent"):
        await retry_runs_through_old_router(cluster, caller, point)
    async with load(cluster, caller, *cluster.routers):
        await restart(cluster, "router1")
        await wait_for_transfers(caller)

    # The rollback.
    run_old("upgrade", "--check", "--folder", cluster.folder, "--deadline", HEAL_S_MAX)
    await switch_group_with_open_transactions(cluster, caller, is_old=True)
    async with load(cluster, caller, *cluster.routers):
        await wait_for_transfers(caller)
        cluster.kill("1a")  # The old release must replay the new release's log.
    run_old("verify", cluster.data_folder("1a"))
    await restart(cluster, "1a", is_old=True)
    async with load(cluster, caller, *cluster.routers):
        await restart(cluster, "router1", is_old=True)
        await wait_for_transfers(caller)
    await check_books(cluster, caller, "router1")
    assert await caller.check_answers(caller.books.told) == []

    # The second upgrade. The old release computes the same outcomes for everything that was logged until its end.
    async with load(cluster, caller, *cluster.routers):
        await upgrade_reversibly(cluster)
        await wait_for_transfers(caller)
    await check_books(cluster, caller, "router")
    counts = count_run_transfers(cluster, tmp_path / "archive")
    assert min(counts["reserved"], counts["decided"], counts["skipped"], counts["settled"]) > 0
    run_old("verify", tmp_path / "archive")
    assert run("verify", str(tmp_path / "archive"), timeout_s=VERIFY_S_MAX).returncode == 0

    async with load(cluster, caller, *cluster.routers):
        assert "The upgrade is final" in await run_new(cluster, "upgrade", "--finalize")
        await wait_for_transfers(caller)
    await caller.settle()
    assert await caller.check_answers(caller.books.told) == []
    await check_books(cluster, caller, "router1")
    assert read_newest_record_version(cluster) == NEWEST_VERSION
    assert set(cluster.stop(*cluster.routers, *cluster.nodes)) == {0}, cluster.outputs()
    for name in cluster.nodes:  # The archive's outcomes are verified above.
        result = run("verify", "--no-outcomes", str(cluster.data_folder(name)), timeout_s=VERIFY_S_MAX)
        assert result.returncode == 0, result.stderr


class PacedPaymentCaller(PaymentCaller):
    """A caller that pauses before each call of its load."""

    async def _post(self, stub, asks, call_s=CALL_S) -> bool:
        if call_s == CALL_S:
            await asyncio.sleep(CALL_PAUSE_S / 4)
        return await super()._post(stub, asks, call_s)


async def test_payments_that_are_open_during_an_upgrade_under_load_are_committed_and_refunded_afterwards(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_uneven_old(tmp_path / "cluster"))
    caller = PacedPaymentCaller([cluster.address_of(name) for name in cluster.routers], seed=1)
    await caller.open_accounts()
    reservations = await caller.reserve(12)
    assert len(reservations) >= 9
    await caller.change(reservations[::2], "commit", "0.07", keep_rest=True)
    await caller.change(reservations[::4], "refund", "0.02")

    # The first command runs on the main thread, because the fork server ends with the thread that started it.
    assert run("upgrade", "--check", "--folder", str(cluster.folder), timeout_s=HEAL_S_MAX).returncode == 0
    stopped, earlier_count = asyncio.Event(), len(caller.books.told)
    payments = asyncio.create_task(caller.ask_until(stopped, tasks=2, batch=2))
    try:
        await upgrade_reversibly(cluster)
        assert "The upgrade is final" in await run_new(cluster, "upgrade", "--finalize")
        final_count = len(caller.books.told)
        await wait_until(lambda: len(caller.books.told) >= final_count + 20)
    finally:
        stopped.set()
        await payments
    assert final_count >= earlier_count + 20
    await caller.settle()
    assert read_newest_record_version(cluster) == NEWEST_VERSION

    for commit in await caller.change(reservations, "commit", "0.12", keep_rest=True):
        shares = {UUID(part.account).bytes: int(part.share) for part in commit.original.payment.pay.destinations}
        for account, share in shares.items():
            received = sum(moved_by(leg) for leg in commit.legs if leg.credit_account == account)
            assert abs(received - 12 * share / sum(shares.values())) < 2, commit
    await caller.change(reservations, "refund", "0.03")
    await caller.change(reservations, "commit", "all")
    await caller.change(reservations[::3], "refund", "all")
    assert [ask.posted for ask in reservations] == [int(Decimal(ask.payment.amount) * 100) for ask in reservations]
    assert all(ask.refunded == ask.posted for ask in reservations[::3])
    await at_rest(caller)
    assert await caller.check_payments(reservations) + await caller.check_payments() == []
    assert await caller.check_answers(caller.books.told) == []
    assert await caller.check_balances() + await caller.check_audits(GROUPS) == [], cluster.outputs()


async def run_chaos_during_upgrade(cluster: MixedCluster, path: Path, planted: str = "") -> CheckResult:
    """Run the chaos workload while processes are killed, paused, upgraded and rolled back, and judge its history."""
    stopped = asyncio.Event()

    async def wait_for_calls() -> None:
        target_count = path.read_bytes().count(b"\n") + STAGE_HISTORY_LINES
        await wait_until(lambda: workload.done() or path.read_bytes().count(b"\n") >= target_count)
        assert not cluster.fallen(), cluster.outputs()

    async def crash_into(name: str, *, is_old: bool = False) -> None:
        cluster.kill(name)
        cluster.programs.pop(name, None)
        if program := OLD_RELEASE if is_old else planted:
            cluster.programs[name] = program
        cluster.start(name)
        await asyncio.to_thread(cluster.until_serving, name)
        await wait_for_calls()

    async def pause(name: str) -> None:
        os.kill(pid := cluster.running[name].pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(PAUSE_S)
        finally:
            os.kill(pid, signal.SIGCONT)
        await wait_for_calls()

    # The first command runs on the main thread, because the fork server ends with the thread that started it.
    pinning = run("upgrade", "--reversible", "--no-restart", "--server", cluster.router, timeout_s=HEAL_S_MAX)
    assert pinning.returncode == 0, pinning.stderr
    async with AsyncClient(cluster.router) as client, AsyncClient(cluster.address_of("router1")) as other_client:
        plan = RunPlan(ledger=1, rate=CHAOS_RATE, seconds=None, settle_s=2 * HEAL_S_MAX, seed=1)
        workload = asyncio.create_task(run_workload([client, other_client], path, plan, stopped, lambda _: None))
        try:
            await wait_until(path.exists)
            await wait_for_calls()
            await wait_until(lambda: b'"POSTED"' in path.read_bytes())
            for name in (FEES, PAYROLL):
                await run_new(cluster, "split", read_history(path).accounts[name].id)
            for name in ("router", "a", "b"):
                await crash_into(name)
            await run_new(cluster, "lead", "a")
            await wait_for_calls()
            await crash_into("1a")
            await run_new(cluster, "lead", "c")  # The old release leads on the new release's log.
            await pause("c")
            await crash_into("1a", is_old=True)
            for name in ("c", "1a", "router1"):
                await crash_into(name)
            await run_new(cluster, "upgrade", "--finalize")
            await pause("1a")
        except BaseException:
            workload.cancel()
            raise
        finally:
            stopped.set()
            await asyncio.wait([workload])
        workload.result()
    return judge(read_history(path))


def init_uneven_old(folder: Path) -> Path:
    """Write the previous release's cluster.yml with two routers, three replicas in group 0 and one in group 1."""
    path = init_old(folder, replicas=3, routers=2) / "cluster.yml"
    config = msgspec.yaml.decode(path.read_bytes())
    del config["groups"][1]["replicas"][1:]  # Without an old peer, only the pin holds this group back.
    path.write_bytes(msgspec.yaml.encode(config))
    return folder


async def test_generated_features_keep_every_promise_while_both_releases_crash_during_an_upgrade(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_uneven_old(tmp_path / "cluster"))
    result = await run_chaos_during_upgrade(cluster, tmp_path / "history.jsonl")
    assert (result.verdict, result.samples, result.unverified) == (Verdict.PASSED, [], []), cluster.outputs()


@pytest.mark.full_run
async def test_chaos_during_an_upgrade_finds_a_leader_that_logs_records_which_old_replicas_cannot_read(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_uneven_old(tmp_path / "cluster"))
    with pytest.raises(AssertionError):
        await run_chaos_during_upgrade(cluster, tmp_path / "history.jsonl", planted="ignores-old-peers")
    assert "c" not in cluster.running or cluster.running["c"].poll()


async def test_arrays_of_chains_span_groups_of_both_releases_and_an_old_router_repeats_their_outcomes(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_old(tmp_path / "cluster", replicas=1, routers=2, groups=3))
    await restart(cluster, "router", "1a")
    caller = PurchaseCaller([cluster.router], seed=1)
    await caller.open_accounts()
    await caller.post_batches(8)
    assert {ask.took_effect for ask in caller.books.told} == {True, False}
    caller.use_routers([cluster.address_of("router1")])
    await at_rest(caller)
    assert await caller.check_answers(caller.books.told) == []
    assert await caller.check_balances() + await caller.check_audits(3) == [], cluster.outputs()


def test_ids_that_either_release_stored_without_claims_stay_taken_through_an_upgrade(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster = open_old_cluster(init_old(tmp_path / "cluster", replicas=1, routers=2))
    with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
        results = client.create_accounts(Account(id_of_name(str(number)), 1) for number in range(32)).results()
    own, other = ([item.uuid for item in results if item.group == group] for group in range(GROUPS))
    unused_ids, payments = iter(own), list[Transfer]()  # Like the account with that id, each belongs to group 0.

    def pay_and_reuse(*routers: str) -> None:
        with Client(cluster.address_of(routers[0]), timeout_s=HEAL_S_MAX) as client:
            for _ in range(3):
                payments.append(Transfer(own[0], own[1], 1, 1, id=client.new_id_for(own[0])))
                assert client.post_transfer(payments[-1]).posted
            payments.append(Transfer(own[0], other[0], 1, 1, id=next(unused_ids)))
            assert client.post_transfer(payments[-1]).posted
        if len(routers) > 1:
            with Client(cluster.address_of(routers[1]), timeout_s=HEAL_S_MAX) as client:
                for payment in payments:
                    assert client.post_transfer(Transfer(other[0], other[1], 1, 1, id=payment.id)).conflict
                    assert client.post_transfer(payment).replayed

    pay_and_reuse("router")
    pinning = run("upgrade", "--reversible", "--no-restart", "--server", cluster.router, timeout_s=HEAL_S_MAX)
    assert pinning.returncode == 0, pinning.stderr
    asyncio.run(restart(cluster, "a", "router1"))
    pay_and_reuse("router", "router1")
    pay_and_reuse("router1", "router")
    assert read_newest_record_version(cluster) == PREVIOUS_RECORD_VERSION
    asyncio.run(restart(cluster, "1a", "router"))
    assert "The upgrade is final" in asyncio.run(run_new(cluster, "upgrade", "--finalize"))
    pay_and_reuse("router", "router1")
    assert read_newest_record_version(cluster) == NEWEST_VERSION


def test_stored_folder_survives_an_upgrade_a_rollback_and_a_final_upgrade(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    def switch(*names: str, is_old: bool) -> None:
        """Kill processes, so that the other release must replay their logs, and check that no response changes."""
        with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
            reads = seventh.read_all(client, seventh.STORED_ROUNDS + len(rounds))
        for name in names:
            cluster.kill(name)
        asyncio.run(restart(cluster, *names, is_old=is_old))
        with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
            retries = list(seventh.send_round(client, seventh.STORED_ROUNDS + len(rounds) - 1))
            assert list_outcomes(retries) == rounds[0]
            assert all(result.replayed for result in retries)
            assert seventh.read_all(client, seventh.STORED_ROUNDS + len(rounds)) == reads

    def send_next_round() -> None:
        with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
            rounds.append(list_outcomes(seventh.send_round(client, seventh.STORED_ROUNDS + len(rounds))))
        assert rounds[-1] == rounds[0]

    def run_upgrade(*options: str) -> str:
        result = run("upgrade", *options, "--server", cluster.router, timeout_s=HEAL_S_MAX)
        assert result.returncode == 0, result.stderr
        return result.stdout

    shutil.unpack_archive(Path(seventh.__file__).with_name("seventh.tar.xz"), tmp_path)
    cluster, rounds = open_old_cluster(tmp_path / "folder"), list[list[object]]()
    send_next_round()
    assert f"format level {PREVIOUS_LEVEL}" in run_upgrade("--reversible", "--no-restart")
    switch(*cluster.nodes, "router", is_old=False)
    send_next_round()
    assert read_newest_record_version(cluster) <= PREVIOUS_RECORD_VERSION

    switch("a", "1a", is_old=True)  # Blocks and annotations now span groups of both releases.
    send_next_round()
    switch("2a", "router", is_old=True)
    send_next_round()

    switch(*cluster.nodes, "router", is_old=False)
    assert "The upgrade is final" in run_upgrade("--finalize")
    send_next_round()
    with pytest.raises(AssertionError, match="may be unable to read"):
        run_old("upgrade", "--check", "--folder", cluster.folder, "--deadline", HEAL_S_MAX)
    assert set(cluster.stop("router", *cluster.nodes)) == {0}, cluster.outputs()
    assert cluster.verify(cluster.nodes) == []


def test_stored_payments_keep_their_results_through_an_upgrade_and_a_rollback(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    def switch(*names: str, is_old: bool) -> None:
        asyncio.run(restart(cluster, *names, is_old=is_old))
        wait_for_leaders(cluster)

    shutil.unpack_archive(Path(ninth.__file__).with_name("ninth.tar.xz"), tmp_path)
    cluster, later_payments = open_old_cluster(tmp_path / "folder"), ninth.load_recording()["later_payments"]
    pinning = run("upgrade", "--reversible", "--no-restart", "--server", cluster.router, timeout_s=HEAL_S_MAX)
    assert pinning.returncode == 0, pinning.stderr
    for names in (("router", "a"), ("1a",)):
        switch(*names, is_old=False)
        with Client(cluster.router, timeout_s=HEAL_S_MAX) as client, grpc.insecure_channel(cluster.router) as channel:
            ninth.check_stored_payments(client, PostingServiceStub(channel))

    for is_old in (False, True):  # The previous release receives retries of the requests that this release has planned.
        switch("router", *cluster.nodes, is_old=is_old)
        with grpc.insecure_channel(cluster.router) as channel:
            for payment in later_payments:
                result = ninth.send_payment(PostingServiceStub(channel), payment["request"])
                assert ninth.sum_by_accounts(result) == ninth.sum_by_accounts(payment["result"])
                assert result.get("replayed", False) == is_old
    assert read_newest_record_version(cluster) == PREVIOUS_RECORD_VERSION


def test_earlier_reversible_upgrade_must_be_final_before_the_next_upgrade(
    old_cluster: MixedCluster,
) -> None:
    with Server(old_cluster.router, HEAL_S_MAX, None) as server:
        pin_formats(server, PREVIOUS_LEVEL - 1)
    check = ("upgrade", "--check", "--folder", str(old_cluster.folder), "--deadline", str(HEAL_S_MAX))
    refusal = run(*check, timeout_s=HEAL_S_MAX)
    assert refusal.returncode == ExitCode.REFUSED and "`posting-engine upgrade --finalize` of 0.5.0" in refusal.stderr
    run_old("upgrade", "--finalize", "--folder", old_cluster.folder)
    assert run(*check, timeout_s=HEAL_S_MAX).returncode == 0


def list_outcomes(results: Iterable[Result | AnnotationResult]) -> list[object]:
    """Return each result's outcome, with its moved amount or with its version of the annotations."""
    return [(result.outcome, result.moved if isinstance(result, Result) else result.version) for result in results]


def read_newest_record_version(cluster: MixedCluster) -> int:
    """Return the highest version of a log record in any group's journal."""
    archive = cluster.folder / "archive"
    blocks = (data for group in back_up(cluster, archive).groups for _, data in read_blocks(archive, group))
    return max(read_format_version(decode_block(data).preamble) for data in blocks)


async def list_open_transactions(cluster: MixedCluster, group: int) -> list[OpenChain]:
    """Return the open transactions of one group, even if the other group is down."""
    async with asyncio.timeout(HEAL_S_MAX), open_channel(cluster.router) as channel:
        admin, request = AdminServiceStub(channel), ListOpenRequest(groups=[group])
        return list((await until_answered(lambda: admin.ListOpen(request, timeout=PATIENT_CALL_S))).chains)


async def test_previous_release_installs_and_reopens_a_snapshot_with_the_new_releases_padding_pages(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    folder = init_old(tmp_path / "cluster", replicas=3, routers=1, groups=1)
    with (folder / "cluster.yml").open("a") as file:
        file.write(f"\n{SHORT_LOG_LIMITS}\n")
    cluster = open_old_cluster(folder)
    caller = Caller(cluster.router, seed=1)
    await caller.create_accounts()
    cluster.until_level()

    # Two new replicas pad their stores and trim their logs, so the old replica needs their snapshot.
    assert set(cluster.stop(*cluster.replicas)) == {0}, cluster.outputs()
    cluster.plant("pads-small-stores", "a", "b")
    cluster.start("a", "b")
    await post_more(caller, 40_000)
    await post_until_padded(caller, cluster, {"a": 0, "b": 0})
    cluster.start("c")
    await wait_until(lambda: "installed a snapshot" in cluster.output("c"))

    # The upgrade is rolled back, so only the old release writes to the padded stores.
    await restart(cluster, "a", "b", is_old=True)
    await post_more(caller, 2000)
    cluster.until_level()
    assert cluster.stop("c") == [0], cluster.outputs()
    run_old("verify", "--no-outcomes", cluster.data_folder("c"))  # Padding can damage pages, but decides no outcome.
    padded_pages = count_padded_pages(cluster, "c")
    assert padded_pages

    # The new release continues to pad a store that the old release has extended.
    cluster.plant("pads-small-stores", "c")
    cluster.start("c")
    cluster.until_level()
    await post_more(caller, 20_000)
    await post_until_padded(caller, cluster, {"c": padded_pages})
    caller.books.unknown.update(list(caller.books.acknowledged.items())[:20])
    await caller.settle()
    assert await caller.differences() == []
    cluster.until_level()
    assert set(cluster.stop("router", *cluster.nodes)) == {0}, cluster.outputs()
    assert count_padded_pages(cluster, "c") > padded_pages
    assert len(cluster.heads(outcomes=False)) == 1


async def post_more(caller: Caller, count: int) -> None:
    """Post batches until `count` more transfers are acknowledged."""
    stopped, target_count = asyncio.Event(), len(caller.books.acknowledged) + count
    task = asyncio.create_task(caller.post_until(stopped, tasks=1, batch=500))
    try:
        await wait_until(lambda: len(caller.books.acknowledged) >= target_count)
    finally:
        stopped.set()
        await task


async def post_until_padded(caller: Caller, cluster: MixedCluster, previous_pages: dict[str, int]) -> None:
    """Post until each replica has more padding than before. That takes two saves, whose times depend on the machine."""
    async with asyncio.timeout(HEAL_S_MAX):
        while any(count_padded_pages(cluster, replica) <= pages for replica, pages in previous_pages.items()):
            await post_more(caller, 5000)


def count_padded_pages(cluster: MixedCluster, replica: str) -> int:
    """Return the number of padding values in a replica's store. LMDB's lock makes this safe while the replica runs."""
    with lmdb.open(str(cluster.data_folder(replica) / "store"), readonly=True, max_dbs=1) as environment:
        database = environment.open_db(PADDING_DATABASE, create=False)
        with environment.begin() as transaction:
            return transaction.stat(database)["entries"]


async def test_backup_and_standby_on_the_previous_release_keep_replicating_a_reversibly_upgraded_cluster(
    open_old_cluster: OpenCluster, tmp_path: Path
) -> None:
    cluster, archive = open_old_cluster(init_old(tmp_path / "cluster", replicas=1, routers=1)), tmp_path / "archive"
    caller = await open_caller(cluster)
    await caller.post_batches(5)
    back_up(cluster, tmp_path / "early archive")  # A new backup can already copy from old nodes.
    follow = ["backup", str(archive), "--follow", "--server", cluster.router]
    cluster.programs["backup"] = OLD_RELEASE
    cluster.running["backup"] = cluster.start_process("backup", follow, {})
    await wait_for_backup(cluster, archive)
    run_old("standby", archive, "--to", tmp_path / "standby", "--replicas", 1)
    standby = open_old_cluster(tmp_path / "standby")

    # A restarted replica has forgotten the old backup's report, so only the pin keeps it to the old formats.
    pinning = run("upgrade", "--reversible", "--no-restart", "--server", cluster.router, timeout_s=HEAL_S_MAX)
    assert pinning.returncode == 0, pinning.stderr
    await restart(cluster, *cluster.nodes, "router")
    await caller.post_batches(10)
    await check_books(cluster, caller, "router")
    last_indexes = {name: max(dict(read_run_records(cluster, group))) for group, name in enumerate(cluster.nodes)}
    await wait_for_backup(cluster, archive)
    await wait_until(lambda: all(standby.applied().get(name, 0) >= index for name, index in last_indexes.items()))

    # The new release continues the old archive, and promotes the old standby.
    cluster.kill("backup")
    await caller.post_batches(10)
    await check_books(cluster, caller, "router")
    back_up(cluster, archive)
    assert set(standby.stop("router", *standby.nodes)) == {0}, standby.outputs()
    promotion = run("promote", "--folder", str(standby.folder), "--yes")
    assert promotion.returncode == 0, promotion.stderr
    standby.programs.clear()
    standby.start(*standby.nodes, "router")
    await check_books(standby, caller, "router")
    assert await caller.check_answers(caller.books.told) == []
    assert set(standby.stop("router", *standby.nodes)) == {0}, standby.outputs()
    assert standby.verify(standby.nodes) == []


async def wait_for_backup(cluster: MixedCluster, archive: Path) -> None:
    """Wait until the running `backup --follow` has completed two more rounds, so that the nodes have its report."""

    def read_end_ns() -> int:
        assert cluster.running["backup"].poll() is None, cluster.output("backup")
        return read_manifest(archive).last_ns if is_archive(archive) else 0

    for _ in range(2):
        now_ns = time.time_ns()
        await wait_until(lambda now_ns=now_ns: read_end_ns() > now_ns)


@pytest.fixture
def old_cluster(open_old_cluster: OpenCluster, tmp_path: Path) -> MixedCluster:
    cluster = open_old_cluster(init_old(tmp_path / "cluster", replicas=1, routers=1))
    with Client(cluster.router, timeout_s=HEAL_S_MAX) as client:
        people = [Account(person, "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for person in PEOPLE]
        client.create_accounts([Account(BANK, "EUR"), *people[:-1]]).results()
    return cluster


def test_payroll_of_the_previous_release_continues_and_pays_nobody_twice(
    old_cluster: MixedCluster, tmp_path: Path
) -> None:
    file, day = tmp_path / "pay.csv", datetime.now(UTC).date()
    file.write_text("account,amount,description\n" + "".join(f"{person},1.00,Salary\n" for person in PEOPLE))
    command = (
        "job",
        "run",
        "payroll",
        str(file),
        "--from",
        str(BANK),
        "--day",
        str(day),
        "--json",
        "--server",
        old_cluster.router,
    )
    first_run = forked_servers.run(*command, timeout_s=HEAL_S_MAX, release=OLD_RELEASE)
    assert json.loads(first_run.stdout)["paid"] == 5, first_run.stderr

    with Client(old_cluster.router, timeout_s=HEAL_S_MAX) as client:
        client.create_account(Account(PEOPLE[-1], "EUR"))
        reports = [json.loads(run(*command, timeout_s=HEAL_S_MAX).stdout) for _ in range(2)]

        assert [(report["paid"], report["paid_before"], report["paid_otherwise"]) for report in reports] == [
            (1, 5, 0),
            (0, 6, 0),
        ]
        assert {balance.posted for balance in client.balances(PEOPLE)} == {100}
        marked = client.find_transfers(metadata={"run": f"payroll-{day}"})
        assert sorted(found.transfer.credit for found in marked) == sorted(person.bytes for person in PEOPLE)
