"""Provides the cluster of a benchmark: a temporary cluster, or a running cluster after its operator has agreed."""

import math
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import click

from bench.commands.cluster_options import uses_running_cluster
from bench.commands.options import RunOptions
from bench.harness.accounts import OWNER, SHARED_NAMES, format_shared_name
from bench.harness.generator import TargetCluster
from bench.harness.local_cluster import BenchCluster, parse_ready_file
from bench.harness.plan import Plan
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_file import (
    FILE_NAME,
    ClusterShape,
    find_free_ports,
    is_port_free,
    write_new_cluster,
)
from operations.common.cluster_reader import AllGroupsServer
from operations.common.connection import Server
from operations.common.output import print_note
from operations.common.settings_changes import add_ledger
from operations.common.target import ClusterTarget
from operations.local_cluster.up_process import UpProcess
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse

LEDGER_SCALE: Final = 2
EXIT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""These signals act like Ctrl-C, so that the temporary cluster is removed in each case."""


@contextmanager
def _uninterrupted_exit_stack() -> Iterator[ExitStack]:
    """Yield a stack whose cleanup cannot be cut short by another Ctrl-C."""
    stack = ExitStack()
    try:
        yield stack
    finally:
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in EXIT_SIGNALS}
        try:
            stack.close()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)


@contextmanager
def run_temporary_cluster(
    shape: ClusterShape,
    ledger: str,
    parent: Path | None,
    deadline_s: float,
    *,
    secure: bool = False,
    config: str = "",
    program: Path | None = None,
) -> Iterator[tuple[TargetCluster, BenchCluster]]:
    """Run a new cluster in a temporary folder below `parent`, and remove it on exit.

    `config` is appended to its cluster.yml. `program` is the `posting-engine` command of another release.
    """
    if shape.port is not None and not is_port_free(shape.port):
        raise EngineStopped(ExitCode.ADDRESS_IN_USE, f"port {shape.port} is in use; choose another --port, or omit it")
    with _uninterrupted_exit_stack() as stack:
        try:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="posting-engine-bench-", dir=parent)))
        except OSError as error:
            message = f"no folder can be created in {parent or 'the temporary folder'}: {error.strerror}"
            raise EngineStopped(ExitCode.USAGE, f"{message}; choose another --temp-folder") from error
        cluster_id = write_new_cluster(folder, [Ledger(1, ledger, LEDGER_SCALE)], shape).cluster_id
        with (folder / FILE_NAME).open("a") as file:
            file.write(config)
        size = _describe_size(shape.groups, [shape.replicas], secure)
        print_note(f"Starting a temporary cluster of {size} in {folder}.")
        flags = (["--secure"] if secure else []) + (["--http", str(shape.http_port)] if shape.http_port else [])
        state = stack.enter_context(UpProcess(folder, *flags, program=program)).state
        target = ClusterTarget(None, folder, deadline_s, None, None, None, None)
        description = f"{size}, on the generator's machine"
        yield TargetCluster(target, target.list_routers(), cluster_id, description, 1), parse_ready_file(state, folder)


@contextmanager
def provide_cluster(
    load: RunOptions, describe: Callable[[bool, int], Iterable[str]], *, has_http: bool = False
) -> Iterator[tuple[TargetCluster, BenchCluster | None]]:
    """Yield the cluster that the options select, with its processes if it is temporary."""
    if uses_running_cluster(load.target):
        yield _confirm_running_cluster(load, describe), None
        return
    http_port = find_free_ports(1)[0] if has_http else None
    shape = ClusterShape(load.groups, load.replicas, load.routers, load.port, http_port=http_port)
    deadline_s = load.target.deadline
    with run_temporary_cluster(shape, load.ledger, load.temp_folder, deadline_s, secure=load.secure) as clusters:
        yield clusters


def _confirm_running_cluster(load: RunOptions, describe_changes: Callable[[bool, int], Iterable[str]]) -> TargetCluster:
    """State what the run will create in a running cluster, get confirmation, and add the ledger if it is missing.

    `describe_changes` receives whether the ledger exists, and the number of groups. Nothing is written before the
    confirmation. Raises `EngineStopped`, or `click.Abort` if the user declines.
    """
    target = load.target
    with target.connect(AllGroupsServer) as server:
        cluster = _describe_cluster(server)
        for address in load.also:
            with target._replace(server=address).connect(AllGroupsServer) as other:
                if _describe_cluster(other).cluster_id != cluster.cluster_id:
                    message = f"{address} and {server.address} serve different clusters: correct --also"
                    raise EngineStopped(ExitCode.USAGE, message)
        ledger = next((int(ledger.ledger) for ledger in cluster.ledgers if ledger.code == load.ledger), None)
        replicas = sorted({len(group.replicas) for group in cluster.groups})
        description = f"{server.address}, {_describe_size(len(cluster.groups), replicas, server.identity is not None)}"
        changes = describe_changes(ledger is not None, len(cluster.groups))
        print_note(f"This benchmark will permanently add to the cluster {cluster.cluster_id} at {description}:")
        for line in changes:
            print_note(f"  - {line}")
        print_note(
            "None of this can be deleted. Subscribers receive the transfers, and other callers may be slowed down."
        )
        if not load.yes:
            _confirm()
        if ledger is None:
            ledger = add_ledger(server, load.ledger, LEDGER_SCALE)
    addresses = tuple(dict.fromkeys((server.address, *load.also, *target.list_routers())))
    return TargetCluster(target, addresses, cluster.cluster_id, description, ledger)


def require_matching_groups(plan: Plan, buckets: int | None, groups: int) -> None:
    """Raise a usage error if the workload does not fit the cluster's number of groups."""
    if groups == 1 and any(stream.cross_share for stream in plan.streams):
        raise click.UsageError("--cross-share needs several groups, but the cluster has one; omit --cross-share")
    if buckets is not None and buckets != groups:
        raise click.UsageError(
            f"--buckets {buckets} needs as many groups, one per bucket, but the cluster has {groups}; "
            "make the two numbers equal, or omit --buckets"
        )


def describe_permanent_changes(plan: Plan, *, has_ledger: bool, buckets: int | None = None) -> Iterator[str]:
    """Yield one line for each kind of thing that all generators of a run create together."""
    if not has_ledger:
        yield f"the new ledger {plan.ledger}, with {LEDGER_SCALE} decimal places"
    names = " and ".join(format_shared_name(plan.run, name) for name in SHARED_NAMES)
    yield (
        f"{plan.accounts + len(SHARED_NAMES):,} accounts in the {'existing' if has_ledger else 'new'} ledger "
        f'{plan.ledger}, kept by "{OWNER}": {names}, and {plan.accounts:,} customers'
    )
    if buckets is not None:
        yield f"a split of the hot account into {buckets} buckets"
    yield f"{plan.accounts + 1:,} transfers that fund these accounts from the benchmark's own bank account"
    together = f", from all {plan.generators} generators together" if plan.generators > 1 else ""
    for stream in plan.streams:
        seconds = stream.end_s - stream.begin_s
        label = f" ({stream.name})" if len(plan.streams) > 1 else ""
        if stream.rate is None:
            yield (
                f"as many transfers between these accounts as the cluster accepts in {seconds:g} s, possibly millions"
                f"{label}"
            )
        else:
            count = math.ceil(round(stream.rate * seconds / stream.batch, 6)) * stream.batch
            yield f"{count:,} transfers between these accounts in {seconds:g} s{together}{label}"


def _confirm() -> None:
    if not sys.stdin.isatty():
        raise EngineStopped(ExitCode.USAGE, "nothing was created: pass --yes to confirm without a terminal")
    click.confirm("Continue?", abort=True, err=True)


def _describe_cluster(server: Server) -> DescribeClusterResponse:
    return server.call(server.admin.DescribeCluster, DescribeClusterRequest())


def _describe_size(groups: int, replicas: Sequence[int], secure: bool) -> str:
    """Describe a cluster whose groups have the given numbers of replicas."""
    counts = " or ".join(map(str, replicas))
    return f"{groups} group{'s' * (groups > 1)} of {counts} replica{'s' * (counts != '1')}{' with TLS' * secure}"
