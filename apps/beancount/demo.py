"""The `demo` command, which imports a Beancount ledger while killing leaders and then checks every balance.

A check that fails ends the demo with a message and an exit code.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple

import click

from apps.beancount.assertions import compare_balances
from apps.beancount.connection import connect
from apps.beancount.importer import BeancountImport, ImportReport
from apps.beancount.plan import compute_required_scales
from apps.beancount.posting import PostingPace, PostingTally
from apps.beancount.source import Balances, BeancountFile, read_source
from engine.config import ClusterConfig
from engine.core.bounds import GROUPS_MAX
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from operations.common.cluster_file import FILE_NAME, ClusterShape, write_new_cluster
from operations.common.cluster_reader import build_cluster_reader
from operations.common.connection import Server, require_complete
from operations.common.credentials import load_operator_credentials
from operations.common.extras import install_command
from operations.common.reconciliation import require_reconciled
from operations.common.trial_balance import require_balanced
from operations.local_cluster.security import secure_cluster
from operations.local_cluster.up_process import POLL_PAUSE_S, UpProcess
from operations.local_cluster.up_state import READY_S_MAX
from operations.options.common import replicas_option, secure_option
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, GroupDescription, ReplicaDescription, ReplicaRole

REQUEST_TIMEOUT_S: Final = 15.0


class DemoCluster:
    """A temporary cluster run by `posting-engine up`. Use it as a context manager."""

    def __init__(self, folder: Path, ledgers: tuple[Ledger, ...], shape: ClusterShape, *, secure: bool = False) -> None:
        """Write a new cluster.yml in `folder` without starting any process."""
        self.folder = folder
        self.config: ClusterConfig = write_new_cluster(folder, ledgers, shape)
        if secure:
            self.config = secure_cluster(folder / FILE_NAME)
        self.credentials = load_operator_credentials(self.config)
        self._up = UpProcess(folder)

    def __enter__(self) -> DemoCluster:
        """Start the cluster and wait until it serves requests."""
        self._up.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop the cluster."""
        self.stop()

    @property
    def router(self) -> str:
        """The router's address, as host:port."""
        return str(self._up.state["router"])

    def find_leader_pids(self) -> list[int]:
        """Wait until every group has a leader, and return the leaders' process ids.

        If several replicas claim to lead a group, the one with the highest term counts. Raises `EngineStopped` on
        timeout.
        """
        return [self._find_leader_pid(group) for group in self._wait_for_groups(_find_leaders, "without a leader")]

    def _find_leader_pid(self, group: GroupDescription) -> int:
        name = f"node-{group.group}-{max(_find_leaders(group), key=lambda replica: replica.term).replica}"
        (pid,) = (int(node["pid"]) for node in self._up.state["nodes"] if node["name"] == name)
        return pid

    def wait_until_caught_up(self) -> None:
        """Wait until the replicas of each group have applied the same log records.

        Raises `EngineStopped` on timeout.
        """
        self._wait_for_groups(_is_caught_up, "with replicas that lag")

    def _wait_for_groups(self, is_ready: Callable[[GroupDescription], object], problem: str) -> list[GroupDescription]:
        deadline_s = time.monotonic() + READY_S_MAX
        with Server(self.router, REQUEST_TIMEOUT_S, self.credentials) as server:
            while True:
                groups = server.call(server.admin.DescribeCluster, DescribeClusterRequest()).groups
                pending_groups = [group.group for group in groups if not is_ready(group)]
                if not pending_groups:
                    return list(groups)
                if time.monotonic() > deadline_s:
                    raise EngineStopped(
                        ExitCode.FAILED,
                        f"the demo stopped, because after {READY_S_MAX} s there are still groups {problem}: "
                        f"{pending_groups}; check that this machine is not overloaded, and run the demo again",
                    )
                time.sleep(POLL_PAUSE_S)

    def stop(self) -> int:
        """Stop the cluster with SIGTERM if it is running, and return the exit status of `up`."""
        return self._up.stop()


def _find_leaders(group: GroupDescription) -> list[ReplicaDescription]:
    """Return the replicas that claim to lead.

    There can be several, because an old leader may not know of its successor.
    """
    return [replica for replica in group.replicas if replica.role == ReplicaRole.REPLICA_ROLE_LEADER]


def _is_caught_up(group: GroupDescription) -> bool:
    applied_indexes = {replica.applied_index for replica in group.replicas}
    return len(applied_indexes) == 1 and not any(replica.HasField("fault") for replica in group.replicas)


EXAMPLE_PROGRAM: Final = "from beancount.scripts.example import main; main()"
EXAMPLE_ARGUMENTS: Final = (
    "--seed=7",
    "--date-begin=2020-01-01",
    "--date-end=2023-01-01",
    "--date-birth=1985-04-01",
)
"""Arguments for Beancount's example generator.

The seed and dates are fixed so that every run imports the same ledger.
"""
EXAMPLE_S_MAX: Final = 120
VERIFY_S_MAX: Final = 300
TRANSACTIONS_MIN: Final = 1000
LEADER_LOOKUP_FRACTION: Final = 0.4
"""Fraction of all transfers that must be acknowledged before the demo looks up the leaders.

The first leader is killed shortly afterwards.
"""
FIRST_KILL_FRACTION: Final = 0.5
KILL_INTERVAL_FRACTION: Final = 0.15
"""Fraction of all transfers that is acknowledged between killing one leader and killing the next.

The first kill happens at `FIRST_KILL_FRACTION`.
"""
IN_FLIGHT_AT_KILL_MIN: Final = 2
FIRST_IMPORT_PACE: Final = PostingPace(
    batch_transfers=8, in_flight_batches=16, transfers_per_s=2000, attempt_timeout_s=0.1
)
"""Batch size, rate and timeout for the demo's first import, during which leaders are killed.

Batches are small so that several are in flight during a kill. An attempt is shorter than a restart so that some
outcomes remain unknown and must be retried.
"""
SECOND_IMPORT_PACE: Final = PostingPace()

ProgressReporter = Callable[[str], None]


class LeaderKill(NamedTuple):
    """The state of the import at the moment when a group's leader was killed."""

    group: int
    in_flight: int
    """Number of batches in flight when the leader was killed."""
    acknowledged: int
    """Number of transfers acknowledged before the leader was killed."""


class LeaderKiller:
    """Progress callback for the import that kills each group's leader in turn while batches are in flight.

    The import pauses while the leaders are looked up, so that it cannot finish before the first kill. The first leader
    is killed after half of the transfers are acknowledged. Each later kill waits until the previous failover is
    complete.
    """

    def __init__(self, leader_pids: Callable[[], list[int]], transfers: int) -> None:
        self.kills: list[LeaderKill] = []
        self.failovers_ms: list[int] = []
        """Milliseconds from the kill of each leader to the first acknowledgement of a request sent after that kill."""
        self._leader_pids = leader_pids
        self._leader_lookup: asyncio.Task[list[int]] | None = None
        self._transfers = transfers
        self._killed_at_s: float | None = None

    @property
    def is_finished(self) -> bool:
        """Whether every leader has been killed and every failover has completed."""
        leader_pids = self._leader_lookup is not None and self._leader_lookup.done() and self._leader_lookup.result()
        return bool(leader_pids) and len(self.failovers_ms) == len(leader_pids or [])

    def __call__(self, tally: PostingTally) -> Awaitable[object] | None:
        """Handle the import's progress after a response. Return an awaitable if the import must pause."""
        if self._leader_lookup is None and tally.acknowledged >= LEADER_LOOKUP_FRACTION * self._transfers:
            self._leader_lookup = asyncio.create_task(asyncio.to_thread(self._leader_pids))
        if self._leader_lookup is not None and not self._leader_lookup.done():
            return asyncio.shield(self._leader_lookup)
        self._advance(tally)
        return None

    def _advance(self, tally: PostingTally) -> None:
        """Record a completed failover, or kill the next leader if its turn has come."""
        if self._leader_lookup is None:
            return
        if self._killed_at_s is not None:
            if tally.last_sent_at_s > self._killed_at_s:
                self.failovers_ms.append(int((time.monotonic() - self._killed_at_s) * 1000))
                self._killed_at_s = None
        elif len(self.kills) < len(self._leader_lookup.result()):
            kill_fraction = FIRST_KILL_FRACTION + KILL_INTERVAL_FRACTION * len(self.kills)
            if tally.acknowledged >= kill_fraction * self._transfers and tally.in_flight >= IN_FLIGHT_AT_KILL_MIN:
                os.kill(self._leader_lookup.result()[len(self.kills)], signal.SIGKILL)
                self._killed_at_s = time.monotonic()
                self.kills.append(LeaderKill(len(self.kills), tally.in_flight, tally.acknowledged))


class DemoImportResult(NamedTuple):
    """The reports from importing the demo's ledger twice, and the engine's balances afterwards."""

    first: ImportReport
    second: ImportReport
    balances: Balances


def run_demo(folder: Path, shape: ClusterShape, report_progress: ProgressReporter, *, secure: bool = False) -> str:
    """Run the demo in an empty folder and return its summary line. Raises `EngineStopped` if a check fails."""
    ledger = folder / "example.beancount"
    generate_example_ledger(ledger)
    source = read_source(ledger)
    report_progress(
        f"Beancount made a ledger of {len(source.transactions)} transactions (fixed seed and dates): {ledger.name}"
    )
    require(
        len(source.transactions) >= TRANSACTIONS_MIN,
        ExitCode.CHECK_FAILED,
        "the example ledger is too small: report this, with the version of Beancount",
    )
    scales = compute_required_scales(source)
    ledgers = tuple(Ledger(ledger_number, code, scale) for ledger_number, (code, scale) in enumerate(scales.items(), 1))
    with DemoCluster(folder / "cluster", ledgers, shape, secure=secure) as cluster:
        size = f"{shape.groups} group(s) of {shape.replicas} replica(s), {len(ledgers)} ledgers"
        report_progress(f"a fresh cluster serves at {cluster.router}: {size}")
        import_result, killer = asyncio.run(_import_twice(cluster, source, ledger, report_progress))
        differences = compare_balances(import_result.balances, source.balances)
        require(not differences, ExitCode.CHECK_FAILED, f"{len(differences)} balances differ: {differences[:3]}")
        report_progress(f"all {len(import_result.balances)} accounts have the balances that Beancount computes")
        with Server(cluster.router, REQUEST_TIMEOUT_S, cluster.credentials) as server:
            reader = build_cluster_reader(server)
            require_balanced(reader.read_audits())
            require_complete(reader.missing)
            open_transactions = require_reconciled(reader)
        report_progress(
            f"audit: debits equal credits in every ledger and group; {open_transactions} cross-group transactions open"
        )
        cluster.wait_until_caught_up()
        require(cluster.stop() == ExitCode.OK, ExitCode.FAILED, "the cluster did not stop cleanly")
    _verify_replicas(cluster, report_progress)
    failover = f", failover {max(killer.failovers_ms)} ms" if shape.replicas > 1 else ""
    counts = f"{import_result.first.transfers} transfers, {import_result.first.accounts} accounts"
    return f"DEMO OK: {counts}, {len(differences)} differences{failover}"


def generate_example_ledger(path: Path) -> None:
    """Generate an example ledger at `path` by running Beancount's `bean-example` in a subprocess."""
    command = [sys.executable, "-I", "-c", EXAMPLE_PROGRAM, *EXAMPLE_ARGUMENTS, "--output", str(path)]
    process = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, timeout=EXAMPLE_S_MAX, check=False, text=True
    )
    if process.returncode != 0 or not exists(path):
        hint = f"is Beancount installed? {install_command('beancount')} installs it"
        last_line = (process.stderr.strip().splitlines() or [""])[-1]
        raise EngineStopped(ExitCode.USAGE, f"bean-example wrote no ledger ({last_line}): {hint}")


async def _import_twice(
    cluster: DemoCluster, source: BeancountFile, ledger: Path, report_progress: ProgressReporter
) -> tuple[DemoImportResult, LeaderKiller]:
    with Server(cluster.router, REQUEST_TIMEOUT_S, cluster.credentials) as server:
        ledgers = list(server.ledgers.values())
    async with connect(server.address, server.identity) as endpoints:
        importer = BeancountImport(source, ledger, endpoints, ledgers)
        killer = LeaderKiller(cluster.find_leader_pids, sum(map(len, importer.plan.chains)))
        first_report = await importer.run(await importer.prepare(), FIRST_IMPORT_PACE, killer)
        _check_first_import(first_report, killer, report_progress)
        second_report = await importer.run(await importer.prepare(), SECOND_IMPORT_PACE, lambda _: None)
        _check_second_import(second_report, report_progress)
        return DemoImportResult(first_report, second_report, await importer.reader.read_balances()), killer


def _check_first_import(report: ImportReport, killer: LeaderKiller, report_progress: ProgressReporter) -> None:
    report.require_clean()
    require(
        killer.is_finished,
        ExitCode.CHECK_FAILED,
        "the demo could not test failover, because the import finished before every group's leader was killed"
        ": run the demo again",
    )
    require(
        report.unknown_then_asked_again > 0,
        ExitCode.CHECK_FAILED,
        "the demo could not test retries, because killing the leader interrupted no transfer: run the demo again",
    )
    for kill, failover_ms in zip(killer.kills, killer.failovers_ms, strict=True):
        report_progress(
            f"killed the leader of group {kill.group} with {kill.in_flight} batches in flight, after "
            f"{kill.acknowledged} of {report.transfers} transfers; acknowledged again {failover_ms} ms later"
        )
    report_progress(
        f"first import: {report.posted} posted; {report.unknown_then_asked_again} times an outcome was unknown and "
        f"asked again with the same id, {report.replayed} of them had been posted already"
    )
    report_progress(
        f"{report.zero_postings_skipped} zero postings skipped; all {report.assertions} balance assertions hold at "
        "their dates"
    )


def _check_second_import(report: ImportReport, report_progress: ProgressReporter) -> None:
    report.require_clean()
    is_unchanged = report.posted == 0 and report.accounts_created == 0 and report.replayed == report.transfers
    require(
        is_unchanged, ExitCode.CHECK_FAILED, f"the second import posted {report.posted} transfers; it must post none"
    )
    report_progress(f"second import: all {report.replayed} transfers REPLAYED, nothing posted")


def _verify_replicas(cluster: DemoCluster, report_progress: ProgressReporter) -> None:
    """Verify the folder of each stopped replica, and check that a group's replicas have the same log index and hash."""
    replicas = [(group.group, replica) for group in cluster.config.groups for replica in group.replicas]
    hashes: dict[int, dict[int, str]] = {}
    with ThreadPoolExecutor(os.cpu_count()) as pool:  # Each thread only waits for a `verify` subprocess.
        verifications = pool.map(_run_verify, [replica.folder for _, replica in replicas])
        for (group, replica), result in zip(replicas, verifications, strict=True):
            name = f"{group}-{replica.id}"
            require(not result.fault, ExitCode.CHECK_FAILED, f"verify of replica {name}: {result.fault}")
            hash_by_index = hashes.setdefault(group, {})
            is_same_hash = hash_by_index.setdefault(result.log_index, result.hash) == result.hash
            require(is_same_hash, ExitCode.HASH_DIVERGED, f"replica {name} differs at log index {result.log_index}")
            report_progress(
                f"verify of replica {name}: {result.rows} journal rows up to log index "
                f"{result.log_index}, every outcome judged again, hash {result.hash[:16]}"
            )
    is_same_index = all(len(hash_by_index) == 1 for hash_by_index in hashes.values())
    require(is_same_index, ExitCode.CHECK_FAILED, "the replicas did not stop at the same log index")


class FolderVerification(NamedTuple):
    """The result of running `verify` on one replica's folder."""

    fault: str
    """The last line of error output if verification failed. The other fields are then meaningless."""
    log_index: int = 0
    rows: int = 0
    hash: str = ""


def _run_verify(folder: str) -> FolderVerification:
    command = [sys.executable, "-m", "cli", "verify", folder, "--json"]
    try:
        process = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, check=False, text=True, timeout=VERIFY_S_MAX
        )
    except subprocess.TimeoutExpired:
        return FolderVerification(f"it did not finish within {VERIFY_S_MAX} s: run it by itself on {folder}")
    if process.returncode != 0:
        return FolderVerification((process.stderr.strip().splitlines() or ["it printed nothing"])[-1])
    result = json.loads(process.stdout)
    return FolderVerification("", result["log_index"], result["next_position"], result["hash"])


@click.command()
@click.option(
    "--groups", type=click.IntRange(1, GROUPS_MAX), default=2, show_default=True, help="Number of shard groups."
)
@replicas_option
@secure_option
@click.option("--keep", is_flag=True, help="Keep the temporary folder afterwards.")
def demo(groups: int, replicas: int, secure: bool, keep: bool) -> None:
    """Run a failover demo on a temporary cluster.

    The demo generates a ledger with Beancount's bean-example and imports it into a new cluster. It kills each group's
    leader while batches are in flight, lets the import finish, and imports everything a second time. It then compares
    every balance with Beancount's, audits the books and verifies the data folders.

    The last line starts with DEMO OK. A check that fails ends the demo with a message and a nonzero exit code.
    """
    folder = Path(tempfile.mkdtemp(prefix="posting-engine-demo-"))
    try:
        last_line = run_demo(folder, ClusterShape(groups, replicas), click.echo, secure=secure)
    except BaseException:
        click.echo(f"Everything is kept in {folder}", err=True)
        raise
    if keep:
        click.echo(f"Everything is kept in {folder}")
    else:
        shutil.rmtree(folder)
    click.echo(last_line)
