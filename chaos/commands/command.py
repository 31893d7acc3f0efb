"""`posting-engine chaos`: runs a workload while faults are injected, then checks the cluster's responses."""

import asyncio
import json
import random
import shutil
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Final

import click

from chaos.commands.cluster import FaultPlan, build_injector
from chaos.commands.sandbox_cluster import GROUPS_MAX, SHAPE, run_sandbox_cluster
from chaos.fault_injection.injector import FAULT_DURATIONS_S
from chaos.fault_injection.kinds import (
    DEFAULT_KINDS,
    FAULT_FAMILIES,
    FAULT_KINDS,
    FAULT_OPTIONS,
    Requirement,
    parse_fault_kinds,
)
from chaos.history import History, InvalidHistory, RunAccount, read_history
from chaos.judge import CheckResult, Verdict, judge
from chaos.report.page import render_report_page
from chaos.report.summary import build_json_report, format_report_lines, summarize_run
from chaos.workload.runner import RunPlan, RunProgress, run, settle
from engine.config import PORT_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import NOT_FOUND
from operations.common.cluster_reader import AllGroupsServer
from operations.common.connection import Server
from operations.common.output import print_json, print_line
from operations.common.settings_changes import add_ledger
from operations.common.target import ClusterTarget
from operations.options.common import server_options
from postingengine import AsyncClient, Fault
from postingengine.certificates import Shown
from postingengine.sending.endpoints import parse_addresses
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest

Workload = Callable[[Sequence[AsyncClient], asyncio.Event], Awaitable[None]]
"""A workload that receives the clients and an event that signals it to stop."""

LEDGER: Final = "CHAOS"
SCALE: Final = 2
RATE_DEFAULT: Final = 50.0
RATE_MAX: Final = 2000.0
SETTLE_S_DEFAULT: Final = 60.0
FAULT_EVERY_S_DEFAULT: Final = 5.0
FAULT_S_MAX: Final = 3600.0
SEED_BITS: Final = 32
VERDICT_EXITS: Final = {
    Verdict.BROKEN: (
        ExitCode.CHECK_FAILED,
        "the cluster violated a guarantee: keep its data folders and the history file for investigation",
    ),
    Verdict.UNKNOWN: (
        ExitCode.INCOMPLETE,
        "not everything could be checked; `chaos settle` retries the payments that had no response",
    ),
}


settle_option = click.option(
    "--settle",
    "settle_s",
    type=click.FloatRange(0),
    default=SETTLE_S_DEFAULT,
    show_default=True,
    help="Seconds allowed after the load for retries and the final reads.",
)
history_argument = click.argument("history", type=click.Path(exists=True, dir_okay=False, path_type=Path))


@click.group(invoke_without_command=True)
@click.option("--also", multiple=True, help="host:port of another router of the cluster; repeat it for more.")
@click.option("--for", "seconds", type=click.FloatRange(1), help="Seconds to run; without it, until Ctrl-C.")
@click.option(
    "--day-max",
    type=click.IntRange(0, 10**12),
    default=0,
    help="The most that each wallet may spend in a day, in minor units. Days must end at midnight UTC.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0.1, RATE_MAX),
    default=RATE_DEFAULT,
    show_default=True,
    help="Scenarios (payments, reservations and reads) started per second.",
)
@click.option(
    "--history",
    type=click.Path(dir_okay=False, path_type=Path),
    help="New file that records every request and response. [default: chaos-TIME.jsonl]",
)
@click.option("--ledger", default=LEDGER, show_default=True, help="Code of the ledger to use; created if missing.")
@settle_option
@click.option(
    "--break",
    "breaks",
    is_flag=True,
    help="Inject faults into the cluster that `up` runs in --folder: kill, freeze and restart its processes, "
    "and delete, corrupt and replace its data folders. Use it only on a test cluster.",
)
@click.option(
    "--start",
    "own",
    type=click.Path(file_okay=False, path_type=Path),
    help="Start a test cluster in this new folder and inject faults, including network, disk "
    "and clock faults. Faults that this machine cannot simulate are skipped and reported.",
)
@click.option(
    "--groups",
    type=click.IntRange(1, GROUPS_MAX),
    help=f"Number of groups of three replicas that --start creates. [default: {SHAPE.groups}]",
)
@click.option(
    "--port",
    type=click.IntRange(1, PORT_MAX),
    help="Port of the first router that --start creates. The other servers take the next free ports. "
    "[default: free ports]",
)
@click.option(
    "--faults",
    "fault_names",
    metavar="NAMES",
    multiple=True,
    help=f"Faults that --start or --break injects, separated by commas: {', '.join(FAULT_OPTIONS)}; "
    f"or the families {', '.join(FAULT_FAMILIES)}. [default: all but outage]",
)
@click.option(
    "--fault-for",
    type=click.FloatRange(0.1, FAULT_S_MAX),
    help="Seconds that each fault of --start or --break lasts. [default: 0.2, 1 or 5 at random]",
)
@click.option("--seed", type=click.IntRange(0), help="Random seed, to repeat the choices of an earlier run.")
@click.option(
    "--fault",
    "commands",
    multiple=True,
    help="Shell command that injects a fault. It receives SIGTERM if it is still running when the load ends. "
    "Repeat the option to mix several commands.",
)
@click.option(
    "--fault-every",
    type=click.FloatRange(0.1),
    default=FAULT_EVERY_S_DEFAULT,
    show_default=True,
    help="Mean number of seconds between faults.",
)
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask before using an existing cluster. The workload stays in its journal permanently, and --break "
    "destroys data folders.",
)
@server_options
@click.pass_context
def chaos(
    ctx: click.Context,
    target: ClusterTarget,
    also: tuple[str, ...],
    seconds: float | None,
    rate: float,
    day_max: int,
    history: Path | None,
    ledger: str,
    settle_s: float,
    breaks: bool,
    own: Path | None,
    groups: int | None,
    port: int | None,
    fault_names: tuple[str, ...],
    fault_for: float | None,
    seed: int | None,
    commands: tuple[str, ...],
    fault_every: float,
    yes: bool,
) -> None:
    """Check a cluster's guarantees under injected faults.

    Runs a workload on new accounts while you, --break, --start or --fault inject faults. Restore the cluster before the
    run ends, so that every outcome can be checked.

    Exits with 0 if every promise was kept, with CHECK_FAILED if one was broken, and with INCOMPLETE if the verdict is
    UNKNOWN.

    An HTML report and a JSON report are written next to the history. To show a fault of your own on the timeline,
    append a note when you inject it:

    echo '{"note": "killed a"}' >> HISTORY
    """
    if ctx.invoked_subcommand is not None:
        return
    path = history or Path(time.strftime("chaos-%Y%m%d-%H%M%S.jsonl"))
    if path.exists():
        raise _build_exists_error(path)
    if not path.parent.is_dir():
        raise EngineStopped(
            ExitCode.USAGE, f"there is no folder {path.parent} for the history: create the folder first"
        )
    seed = random.getrandbits(SEED_BITS) if seed is None else seed
    if groups and not own:
        raise EngineStopped(ExitCode.USAGE, f"--groups {groups} sets the size of a new cluster: add --start FOLDER")
    if port and not own:
        raise EngineStopped(ExitCode.USAGE, f"--port {port} is for a new cluster: add --start FOLDER, or use --server")
    if (fault_names or fault_for) and not (own or breaks):
        message = "--faults and --fault-for need a cluster on this machine: add --start FOLDER or --break"
        raise EngineStopped(ExitCode.USAGE, message)
    kinds = _select_fault_kinds(fault_names, commands, has_sandbox=own is not None)
    faults = FaultPlan(kinds, commands, fault_every, (fault_for,) if fault_for else FAULT_DURATIONS_S, seed, ledger)
    if own is not None:
        target = ClusterTarget(None, own, target.deadline, *(None,) * 4)
    with _handle_interrupt(path), ExitStack() as stack:
        sandbox = stack.enter_context(run_sandbox_cluster(own, groups, kinds, port)) if own else None
        injector = build_injector(target.folder if breaks or own else None, sandbox, faults)
        server = stack.enter_context(target.connect(AllGroupsServer))
        for address in also:  # otherwise a wrong address would go unnoticed for the whole run
            with target._replace(server=address).connect(AllGroupsServer) as other_server:
                _require_same_cluster(server, other_server)
        if not (own or yes):
            _confirm_existing_cluster(server, breaks=breaks)
        plan = RunPlan(
            _ensure_ledger(server, ledger), rate, seconds, settle_s, seed, day_max, locks=own is not None, orders=True
        )
        announcement = f"The cluster is being broken, by seed {seed}" if injector else "Break the cluster now"
        print_line(
            f"{announcement}. Requests and responses are recorded in {path}. Ctrl-C ends the load and starts the check."
        )
        _run_workload(
            server,
            [*also, *target.list_routers()],
            path,
            lambda clients, stop_event: run(clients, path, plan, stop_event, _print_progress, injector),
        )
    _check_and_report(path, as_json=False)


def _confirm_existing_cluster(server: Server, *, breaks: bool) -> None:
    """Ask whether a run may change a cluster that it did not start. Raises `EngineStopped` without a terminal."""
    harm = f"this run adds permanent transfers to the cluster at {server.address}"
    harm += ", and damages its data folders" if breaks else ""
    if not sys.stdin.isatty():
        raise EngineStopped(ExitCode.USAGE, f"{harm}: pass --yes if it is a test cluster, or use --start FOLDER")
    click.confirm(f"Warning: {harm}. Is it a test cluster?", abort=True, err=True)


@chaos.command("settle")
@history_argument
@settle_option
@server_options
def settle_later(target: ClusterTarget, history: Path, settle_s: float) -> None:
    """Finish an incomplete run and check it again.

    Retries the payments in HISTORY that have no known outcome, and reads the final state. Run this after the cluster
    has recovered.
    """
    accounts = _load_history(history).accounts
    with _handle_interrupt(history), target.connect(AllGroupsServer) as server:
        _require_accounts(server, accounts)
        _run_workload(
            server,
            target.list_routers(),
            history,
            lambda clients, _: settle(clients, history, settle_s, _print_progress),
        )
    _check_and_report(history, as_json=False)


@chaos.command("judge")
@history_argument
@click.option("--json", "as_json", is_flag=True, help="Print JSON for programs.")
def judge_again(history: Path, as_json: bool) -> None:
    """Check a HISTORY again and rewrite its reports."""
    _check_and_report(history, as_json)


def _select_fault_kinds(names: Sequence[str], commands: Sequence[str], *, has_sandbox: bool) -> list[str]:
    """Return the kinds that `--faults` selects. Raises `EngineStopped` if the run cannot inject one of them."""
    for command in commands:
        if command in (*FAULT_OPTIONS, *FAULT_FAMILIES) and (command == "kill" or not shutil.which(command)):
            raise EngineStopped(
                ExitCode.USAGE,
                f"--fault runs a shell command, but {command} is a built-in fault: use --faults {command} instead",
            )
    if not names:
        return list(DEFAULT_KINDS)
    try:
        kinds = parse_fault_kinds(",".join(names))
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, f"--faults: {error}") from error
    for kind in (FAULT_KINDS[name] for name in kinds):
        if kind.requirement >= Requirement.SANDBOX and not has_sandbox:
            message = f"the fault {kind.option} needs simulated hosts: use --start FOLDER instead of --break"
            raise EngineStopped(ExitCode.USAGE, message)
    return kinds


def _require_same_cluster(server: Server, other: Server) -> None:
    """Raise `EngineStopped` if `other` is unreachable or belongs to a different cluster than `server`."""
    description, other_description = (
        connection.call(connection.admin.DescribeCluster, DescribeClusterRequest()) for connection in (server, other)
    )
    if description.cluster_id != other_description.cluster_id:
        message = (
            f"{other.address} serves another cluster than {server.address}: pass only routers of the same cluster to "
            "--also"
        )
        raise EngineStopped(ExitCode.USAGE, message)


def _require_accounts(server: Server, accounts: Mapping[str, RunAccount]) -> None:
    """Refuse a cluster that has none of the accounts that the chaos test created, because its responses would look like
    violations.
    """
    request = GetAccountsRequest(ids=[bytes.fromhex(account.id) for account in accounts.values()])
    responses = server.call(server.posting.GetAccounts, request).accounts
    has_account = any(response.WhichOneof("answer") == "state" for response in responses)
    if not has_account and any(response.fault.code == NOT_FOUND for response in responses):
        message = (
            f"{server.address} has none of the run's accounts, so it is another cluster: connect to the cluster that "
            "the run used"
        )
        raise EngineStopped(ExitCode.USAGE, message)


@contextmanager
def _handle_interrupt(path: Path) -> Iterator[None]:
    """Exit with INCOMPLETE if Ctrl-C arrives before or after the workload runs."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        message = (
            f"run `chaos judge {path}` to check the history recorded so far" if path.exists() else "no load had begun"
        )
        raise EngineStopped(ExitCode.INCOMPLETE, f"the chaos run was stopped: {message}") from interrupt


def _build_exists_error(path: Path) -> EngineStopped:
    return EngineStopped(ExitCode.USAGE, f"{path} already exists: name a new file")


def _ensure_ledger(server: Server, code: str) -> int:
    """Return the number of the ledger with this code, creating the ledger if it does not exist."""
    existing_number = next((ledger.number for ledger in server.ledgers.values() if ledger.code == code), None)
    return add_ledger(server, code, SCALE) if existing_number is None else existing_number


def _run_workload(server: Server, others: Sequence[str], path: Path, work: Workload) -> None:
    """Run a workload with one client per server, and convert its errors to `EngineStopped`."""
    try:
        addresses = parse_addresses(list(dict.fromkeys([server.address, *others])))
        asyncio.run(_run_until_stopped(addresses, server.identity, work))
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error
    except FileExistsError as error:
        raise _build_exists_error(path) from error
    except (OSError, ExceptionGroup) as error:
        first_error = error
        while isinstance(first_error, ExceptionGroup):
            first_error = first_error.exceptions[0]
        if not isinstance(first_error, OSError):
            raise
        message = f"{path} cannot be written ({first_error.strerror}); `chaos settle` continues from the recorded part"
        raise EngineStopped(ExitCode.FAILED, message) from error
    except Fault as fault:
        raise EngineStopped(
            ExitCode.UNREACHABLE,
            f"the run could not begin: {fault}; check the cluster with `posting-engine describe`, and run this again",
        ) from fault


async def _run_until_stopped(addresses: Sequence[str], credentials: Shown | None, work: Workload) -> None:
    """Run a chaos workload until it finishes.

    The first Ctrl-C ends the load, and a second also ends the final retries and reads.
    """
    stop_event, loop = asyncio.Event(), asyncio.get_running_loop()
    workload_task = asyncio.current_task()

    def stop() -> None:
        if stop_event.is_set() and workload_task is not None:
            workload_task.cancel()
        stop_event.set()

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signal_number, stop)
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(
                AsyncClient([*addresses[index:], *addresses[:index]], credentials=credentials)
            )
            for index in range(len(addresses))
        ]
        try:
            await work(clients, stop_event)
        except asyncio.CancelledError:
            print_line("Stopped before all requests had a response.")


def _print_progress(progress: RunProgress) -> None:
    print_line(f"{progress.elapsed_s:.0f} s: {progress.answered} answered, {progress.unanswered} waiting for a retry")


def _load_history(path: Path) -> History:
    try:
        return read_history(path)
    except InvalidHistory as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error


def _report_path(path: Path, suffix: str) -> Path:
    """Return the path of a report file next to the test's history file, never equal to the history file's own path."""
    report_path = path.with_suffix(suffix)
    return path.with_name(path.name + suffix) if report_path == path else report_path


def _check_and_report(path: Path, as_json: bool) -> None:
    """Check the recorded requests and responses of a chaos test, write and print the reports, and raise `EngineStopped`
    unless the test passed.
    """
    history = _load_history(path)
    check_result: CheckResult = judge(history)
    summary = summarize_run(history, check_result)
    json_report = build_json_report(summary, check_result)
    page_path, written_page = _report_path(path, ".html"), None
    try:
        page_path.write_text(render_report_page(history, summary, check_result))
        written_page = page_path
        _report_path(path, ".json").write_text(json.dumps(json_report, indent=2))
    except OSError as error:
        click.echo(f"the report could not be written: {error}; check the folder's permissions and free space", err=True)
    if as_json:
        print_json(json_report)
    else:
        for line in format_report_lines(summary, check_result, written_page):
            print_line(line)
    if check_result.verdict in VERDICT_EXITS:
        raise EngineStopped(*VERDICT_EXITS[check_result.verdict])
