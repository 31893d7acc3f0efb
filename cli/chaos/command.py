"""`posting-engine chaos`: load for a cluster that somebody breaks, and a judgement of what it answered."""

import asyncio
import json
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Final

import click

from apps.common.cluster_file import config_of
from apps.common.cluster_reader import AllGroupsServer
from apps.common.connection import Server
from apps.common.output import print_json, say
from apps.common.target import Target
from chaos.history import Account, History, HistoryBroken, read_history
from chaos.judge import Judgement, Verdict, judge
from chaos.report.page import page_of
from chaos.report.summary import json_of, lines_of, summary_of
from chaos.workload.runner import Plan, Progress, run, settle
from cli.admin.ledgers import add_request, require_in_use
from cli.chaos.cluster import breaker_of
from cli.chaos.sandbox_cluster import move_to_own_network, own_cluster
from cli.options import server_options
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import NOT_FOUND
from postingengine import AsyncClient, Fault
from postingengine.certificates import Shown
from postingengine.sending.endpoints import addresses_of
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest

Work = Callable[[Sequence[AsyncClient], asyncio.Event], Awaitable[None]]
"""Asks by some clients; the event says that it is to end."""

LEDGER: Final = "CHAOS"
SCALE: Final = 2
RATE_DEFAULT: Final = 50.0
RATE_MAX: Final = 2000.0
SETTLE_S_DEFAULT: Final = 60.0
FAULT_EVERY_S_DEFAULT: Final = 5.0
SEED_BITS: Final = 32
ENDS: Final = {
    Verdict.BROKEN: (ExitCode.CHECK_FAILED, "the cluster broke a promise: keep its folders and the history"),
    Verdict.UNKNOWN: (
        ExitCode.INCOMPLETE,
        "not everything could be judged; `chaos settle` asks again for what had no answer",
    ),
}


settle_option = click.option(
    "--settle",
    "settle_s",
    type=click.FloatRange(0),
    default=SETTLE_S_DEFAULT,
    show_default=True,
    help="Seconds in which, in the end, all must be answered.",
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
    help="Payments, holds and reads begun a second.",
)
@click.option(
    "--history",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The new file for what is asked and answered. [default: chaos-TIME.jsonl]",
)
@click.option("--ledger", default=LEDGER, show_default=True, help="The ledger's code; made where the cluster lacks it.")
@settle_option
@click.option(
    "--break",
    "breaks",
    is_flag=True,
    help="Break the `up` of --folder: kill, freeze and restart its processes, empty and damage data folders, and "
    "replace those.",
)
@click.option(
    "--start",
    "own",
    type=click.Path(file_okay=False, path_type=Path),
    help="Start two groups of three replicas in this new folder, and break them: also their networks, disks and "
    "clocks, as each has a machine of its own. What that lacks here is skipped, and named.",
)
@click.option("--seed", type=click.IntRange(0), help="The choices of another run, which said its seed.")
@click.option(
    "--fault",
    "commands",
    multiple=True,
    help="A shell command that breaks something, and gets SIGTERM if it still runs when the load ends; repeat it for "
    "more, to be mixed.",
)
@click.option(
    "--fault-every",
    type=click.FloatRange(0.1),
    default=FAULT_EVERY_S_DEFAULT,
    show_default=True,
    help="Seconds from fault to fault, on average.",
)
@server_options
@click.pass_context
def chaos(
    ctx: click.Context,
    target: Target,
    also: tuple[str, ...],
    seconds: float | None,
    rate: float,
    day_max: int,
    history: Path | None,
    ledger: str,
    settle_s: float,
    breaks: bool,
    own: Path | None,
    seed: int | None,
    commands: tuple[str, ...],
    fault_every: float,
) -> None:
    """Put a cluster under load while you break it, then judge whether it kept its promises.

    Kill it, freeze it, cut its network as you like, and have it whole again in the end. Accounts are new with each run.
    It ends with 0 if all promises were kept, with CHECK_FAILED if one was broken, and with INCOMPLETE if that could not
    be told.

    A page with a timeline lies beside the history, and the same as JSON. Say there what you did, and when:

    echo '{"note": "killed a"}' >> HISTORY
    """
    if ctx.invoked_subcommand is not None:
        return
    path = history or Path(time.strftime("chaos-%Y%m%d-%H%M%S.jsonl"))
    if path.exists():
        raise _taken(path)
    if not path.parent.is_dir():
        raise EngineStopped(ExitCode.USAGE, f"there is no folder {path.parent} for the history: make it first")
    seed = random.getrandbits(SEED_BITS) if seed is None else seed
    if own is not None:
        move_to_own_network()
        target = Target(None, own, target.deadline, *(None,) * 4)
    with _stopped_early(path), ExitStack() as stack:
        parts = stack.enter_context(own_cluster(own)) if own else None
        breaker = breaker_of(target.folder if breaks or own else None, parts, commands, fault_every, seed)
        server = stack.enter_context(target.connect(AllGroupsServer))
        for address in also:  # one that nobody is at would be passed over for the whole run
            with target._replace(server=address).connect(AllGroupsServer) as other:
                _require_same(server, other)
        plan = Plan(_ledger(server, ledger), rate, seconds, settle_s, seed, day_max)
        begins = f"The cluster is being broken, by seed {seed}" if breaker else "Break the cluster now"
        say(f"{begins}. {path} has what is asked and answered; Ctrl-C ends the load, and judges.")
        _ask(server, [*also, *_routers(target)], path, lambda asked, over: run(asked, path, plan, over, _tell, breaker))
    _judge(path, as_json=False)


@chaos.command("settle")
@history_argument
@settle_option
@server_options
def settle_later(target: Target, history: Path, settle_s: float) -> None:
    """Ask for what a run never had an answer to, now that the cluster is whole, and judge its HISTORY then."""
    accounts = _read(history).accounts
    with _stopped_early(history), target.connect(AllGroupsServer) as server:
        _require_accounts(server, accounts)
        _ask(server, _routers(target), history, lambda asked, _: settle(asked, history, settle_s, _tell))
    _judge(history, as_json=False)


@chaos.command("judge")
@history_argument
@click.option("--json", "as_json", is_flag=True, help="Print JSON for programs.")
def judge_again(history: Path, as_json: bool) -> None:
    """Judge the HISTORY of a run again, and write its report anew."""
    _judge(history, as_json)


def _require_same(server: Server, other: Server) -> None:
    """Refuse a server that does not answer, or belongs to another cluster."""
    first, second = (one.ask(one.admin.DescribeCluster, DescribeClusterRequest()) for one in (server, other))
    if first.cluster_id != second.cluster_id:
        words = f"{other.address} serves another cluster than {server.address}: --also names routers of one"
        raise EngineStopped(ExitCode.USAGE, words)


def _require_accounts(server: Server, accounts: Mapping[str, Account]) -> None:
    """Refuse a cluster that has none of a run's accounts: what it answers would be held against the run's own."""
    request = GetAccountsRequest(ids=[bytes.fromhex(one.id) for one in accounts.values()])
    told = server.ask(server.posting.GetAccounts, request).accounts
    has_one = any(one.WhichOneof("answer") == "state" for one in told)
    if not has_one and any(one.fault.code == NOT_FOUND for one in told):
        words = f"{server.address} has none of the run's accounts, so it is another cluster: name the one of the run"
        raise EngineStopped(ExitCode.USAGE, words)


@contextmanager
def _stopped_early(path: Path) -> Iterator[None]:
    """End as what could not be judged if Ctrl-C comes before the load, or behind it."""
    try:
        yield
    except KeyboardInterrupt as stop:
        words = f"`chaos judge {path}` judges what is there" if path.exists() else "no load had begun"
        raise EngineStopped(ExitCode.INCOMPLETE, f"stopped: {words}") from stop


def _routers(target: Target) -> list[str]:
    """Return all routers of the folder's cluster, if that is the one to be asked."""
    return [] if target.server else [one.grpc for one in config_of(target.folder).routers]


def _taken(path: Path) -> EngineStopped:
    return EngineStopped(ExitCode.USAGE, f"{path} is there already: name a new file")


def _ledger(server: Server, code: str) -> int:
    """Return the ledger's number; make it where the cluster lacks it."""
    known = next((one.number for one in server.ledgers.values() if one.code == code), None)
    if known is not None:
        return known
    answer = server.ask(server.admin.AddLedger, add_request(Ledger(0, code, SCALE)))
    require_in_use(answer)
    return int(answer.ledger.ledger)


def _ask(server: Server, others: Sequence[str], path: Path, work: Work) -> None:
    """Work with a client for each server, and say in one sentence what went wrong with the history, if anything."""
    try:
        addresses = addresses_of(list(dict.fromkeys([server.address, *others])))
        asyncio.run(_work(addresses, server.shown, work))
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error
    except FileExistsError as error:
        raise _taken(path) from error
    except (OSError, ExceptionGroup) as error:
        first = error
        while isinstance(first, ExceptionGroup):
            first = first.exceptions[0]
        if not isinstance(first, OSError):
            raise
        words = f"{path} cannot be written ({first.strerror}); `chaos settle` goes on with what is there"
        raise EngineStopped(ExitCode.FAILED, words) from error
    except Fault as fault:
        raise EngineStopped(ExitCode.UNREACHABLE, f"the run could not begin: {fault}") from fault


async def _work(addresses: Sequence[str], shown: Shown | None, work: Work) -> None:
    """Work until that is done or Ctrl-C; a second one ends the waiting for answers, too."""
    stopped, loop = asyncio.Event(), asyncio.get_running_loop()
    running = asyncio.current_task()

    def stop() -> None:
        if stopped.is_set() and running is not None:
            running.cancel()
        stopped.set()

    for one in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(one, stop)
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient([*addresses[at:], *addresses[:at]], credentials=shown))
            for at in range(len(addresses))
        ]
        try:
            await work(clients, stopped)
        except asyncio.CancelledError:
            say("Stopped before all was answered.")


def _tell(progress: Progress) -> None:
    say(f"{progress.elapsed_s:.0f} s: {progress.answered} answered, {progress.unanswered} to be asked again")


def _read(path: Path) -> History:
    try:
        return read_history(path)
    except HistoryBroken as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error


def _beside(path: Path, suffix: str) -> Path:
    """Return the name of a part of the report, which is never that of the history."""
    found = path.with_suffix(suffix)
    return path.with_name(path.name + suffix) if found == path else found


def _judge(path: Path, as_json: bool) -> None:
    history = _read(path)
    judgement: Judgement = judge(history)
    summary = summary_of(history, judgement)
    told = json_of(summary, judgement)
    try:
        _beside(path, ".html").write_text(page_of(history, summary, judgement))
        _beside(path, ".json").write_text(json.dumps(told, indent=2))
    except OSError as error:
        click.echo(f"the report could not be written: {error}", err=True)
    if as_json:
        print_json(told)
    else:
        for line in lines_of(summary, judgement):
            say(line)
    if judgement.verdict in ENDS:
        raise EngineStopped(*ENDS[judgement.verdict])
