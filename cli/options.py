"""Options and parameter types that several commands share."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import date
from pathlib import Path
from typing import Any, Final, TypeVar, cast
from unicodedata import normalize

import click

from apps.common.account_names import TYPED
from apps.common.cluster_file import FILE_NAME, LEDGER_PATTERN, REPLICA_NAMES, config_of
from apps.common.cluster_reader import AllGroupsServer, cluster_reader
from apps.common.connection import STALE
from apps.common.output import member_sentences
from apps.common.target import Target
from apps.common.values import id_text, parse_id, parse_time
from engine.config import ROUTERS_MAX, split_address
from engine.core.outcomes import is_conflict
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.adaptive_timeout import USUAL_S
from postingengine.ids import NAME_PREFIX
from postingengine.v1.outcomes import Outcome
from postingengine.v1.types_pb2 import Basis

Command = TypeVar("Command", bound=Callable[..., Any])
Value = TypeVar("Value")

GROUPS_DEFAULT: Final = 2
GROUPS_MAX: Final = 64
"""On one machine: each replica has two ports of its own."""
REPLICAS_DEFAULT: Final = 3
PORT_MAX: Final = 65_535
FOLDER_DEFAULT: Final = "data"
SERVER_VARIABLE: Final = "POSTING_ENGINE_SERVER"
DEADLINE_S_DEFAULT: Final = USUAL_S
DEADLINE_S_MAX: Final = 1e6
SHOWN: Final = {
    "ca": "Of a secure cluster: its authority's certificate; without it, what lies beside cluster.yml.",
    "cert": "Your certificate.",
    "key": "Its key.",
    "token": "Instead of a certificate: a file with your token.",
}
GRPC_SCHEMES: Final = ("dns:", "ipv4:", "ipv6:", "unix:")
"""Of addresses that are gRPC's own."""


class Parsed(click.ParamType[Value]):
    """A value on the command line, of the name that help shows. `read` raises ValueError with one sentence."""

    def __init__(self, name: str, read: Callable[[str], Value]) -> None:
        self.name, self._read = name, read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Value:
        """Read the text, or fail with its sentence; a default is no text, and stays as it is."""
        try:
            return self._read(value) if isinstance(value, str) else cast(Value, value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _id(text: str) -> bytes:
    """Read an id, and remember how it was typed."""
    id, ctx = parse_id(text), click.get_current_context(silent=True)
    if ctx is not None:
        ctx.meta.setdefault(TYPED, {})[id] = text
    return id


def _typed(id: bytes) -> str:
    ctx = click.get_current_context(silent=True)
    return "" if ctx is None else str(ctx.meta.get(TYPED, {}).get(id, ""))


def as_typed(id: bytes) -> str:
    """Return an id for a message: the name that was typed for it, if one was, and the UUID that answers have."""
    typed = _typed(id)
    return f"{typed} ({id_text(id)})" if typed.startswith(NAME_PREFIX) else id_text(id)


def name_typed(id: bytes) -> str:
    """Return the name that was typed for an id; nothing if it was typed otherwise."""
    typed = _typed(id)
    return normalize("NFC", typed.removeprefix(NAME_PREFIX)) if typed.startswith(NAME_PREFIX) else ""


def _new_ledger(text: str) -> str:
    if not LEDGER_PATTERN.fullmatch(text):
        raise ValueError(f"{text!r} is not CODE:SCALE, such as EUR:2")
    return text


ID: Final = Parsed("id", _id)
TIME: Final = Parsed("time", parse_time)
"""Nanoseconds since 1970, UTC."""
NEW_LEDGER: Final = Parsed("code:scale", _new_ledger)

folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=FOLDER_DEFAULT,
    show_default=True,
    help="The cluster's folder: its cluster.yml, data and logs.",
)
new_folder_option = click.option(
    "--to",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="The new cluster's folder: its cluster.yml and data. It must be new or empty.",
)
plain_option = click.option(
    "--plain",
    is_flag=True,
    help="Let it speak plain text though the other cluster is secure: whoever reaches it may do everything.",
)
archive_argument = click.argument("archive", type=click.Path(file_okay=False, path_type=Path))
groups_option = click.option(
    "--groups",
    type=click.IntRange(1, GROUPS_MAX),
    default=GROUPS_DEFAULT,
    show_default=True,
    help="Shard groups, where a new cluster.yml is written.",
)
replicas_option = click.option(
    "--replicas",
    type=click.IntRange(1, len(REPLICA_NAMES)),
    default=REPLICAS_DEFAULT,
    show_default=True,
    help="Replicas of each group, where a new cluster.yml is written.",
)
routers_option = click.option(
    "--routers",
    type=click.IntRange(1, ROUTERS_MAX),
    default=1,
    show_default=True,
    help="Routers, where a new cluster.yml is written.",
)
port_option = click.option(
    "--port",
    type=click.IntRange(1, PORT_MAX),
    help="The first router's port, where a new cluster.yml is written; without it, any that is free.",
)
ledger_option = click.option(
    "--ledger",
    "ledgers",
    type=NEW_LEDGER,
    multiple=True,
    help="A ledger of a new cluster.yml, CODE:SCALE, such as EUR:2; repeat it for more.",
)
secure_option = click.option(
    "--secure", is_flag=True, help="Speak TLS on every port, with certificates that are made where they lack."
)
config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The cluster's file.",
)


process_config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    default="cluster.yml",
    show_default=True,
    help="The cluster's file.",
)
BASES: Final = {"booked": Basis.BASIS_BOOKED, "value": Basis.BASIS_VALUE}
basis_option = click.option(
    "--basis",
    type=click.Choice(list(BASES)),
    default="booked",
    show_default=True,
    help="The clock: when the engine booked it, or the business date.",
)
stale_option = click.option(
    "--stale",
    "consistency",
    is_flag=True,
    callback=lambda _ctx, _param, is_stale: STALE if is_stale else None,
    help="Answer from one replica, which may lag behind.",
)


def with_server(command: Command) -> Command:
    """Give a command a connection as its first argument, of `--server`, the environment, or cluster.yml."""
    return _connected(command, Target.connect)


def with_router(command: Command) -> Command:
    """As `with_server`, for a command that needs every group: a node that knows one of several is refused."""
    return _connected(command, lambda target: target.connect(AllGroupsServer))


def with_server_to_read(command: Command) -> Command:
    """As `with_server`, for a command that shows what the living groups know."""
    return _connected(command, Target.connect_to_read)


def with_cluster(command: Command) -> Command:
    """Give a command a reader of the whole cluster as its first argument, found as `with_server` finds its own."""
    return _connected(command, lambda to: cluster_reader(to.server, to.folder, to.deadline, to.credentials()))


def _connected(command: Command, connect: Callable[[Target], AbstractContextManager[object]]) -> Command:
    @functools.wraps(command)
    def connected(*, target: Target, **arguments: Any) -> Any:
        with connect(target) as connection:
            return command(connection, **arguments)

    return server_options(connected)  # type: ignore[return-value]


def server_options(command: Callable[..., Any], *, waits: bool = True) -> Callable[..., Any]:
    """Give a command the options that say where a cluster serves, and how long to wait for it, as its `target`.

    waits: False of a command that goes on by itself, whoever answers.
    """

    @functools.wraps(command)
    def aimed(*args: Any, **arguments: Any) -> Any:
        given = {"deadline": DEADLINE_S_DEFAULT} | arguments
        if given["token"] is not None and given["server"] is None:
            given["server"] = token_port_of(given["folder"])
        target = Target(**{name: given[name] for name in Target._fields})
        arguments = {name: value for name, value in arguments.items() if name not in Target._fields}
        return command(*args, target=target, **arguments)

    deadline = click.option(
        "--deadline",
        type=float,
        default=DEADLINE_S_DEFAULT,
        callback=_seconds,
        show_default=True,
        help="Seconds to wait; more than the default also for groups that seem to be silent.",
    )
    options = (
        click.option(
            "--server",
            envvar=SERVER_VARIABLE,
            callback=_address,
            help=f"host:port of a router or node. [env: {SERVER_VARIABLE}]",
        ),
        click.option(
            "--folder",
            type=click.Path(file_okay=False, path_type=Path),
            default=FOLDER_DEFAULT,
            show_default=True,
            help="Without --server: ask the router of this folder's cluster.yml.",
        ),
        *([deadline] if waits else []),
        *(
            click.option(
                f"--{name}",
                type=click.Path(dir_okay=False, path_type=Path),
                envvar=f"POSTING_ENGINE_{name.upper()}",
                help=f"{what} [env: POSTING_ENGINE_{name.upper()}]",
            )
            for name, what in SHOWN.items()
        ),
    )
    for option in reversed(options):
        aimed = option(aimed)
    return aimed


def _address(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Refuse what gRPC would take for the name of a host, and wait for."""
    if value and not value.startswith(GRPC_SCHEMES):
        try:
            split_address(value)
        except ValueError as error:
            raise click.BadParameter(str(error), ctx=ctx, param=param) from error
    return value


def _seconds(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if not 0 < value <= DEADLINE_S_MAX:
        raise click.BadParameter(f"{value:g} is not above 0 and up to {DEADLINE_S_MAX:g}", ctx=ctx, param=param)
    return value


def token_port_of(folder: Path) -> str:
    """Return where a folder's cluster.yml has a router take tokens; raises `EngineStopped`."""
    found = next((one.tokens for one in config_of(folder).routers if one.tokens), None)
    if found is None:
        words = f"no router in {folder / FILE_NAME} takes tokens: give one `tokens: host:port`, or name it by --server"
        raise EngineStopped(ExitCode.USAGE, words)
    return found


# Dates on the command line.


class DateType(click.ParamType[str]):
    """A date on the command line, as in 2026-12-17."""

    name = "date"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Read the text, or fail with its sentence."""
        try:
            return date.fromisoformat(value).isoformat()
        except ValueError:
            self.fail(f"{value!r} is no date: write it as in 2026-12-17", param, ctx)


# How commands report a refusal: its name and its meaning, in one sentence.


def refused_transfer(transfer_id: bytes, number: int, more: str = "") -> EngineStopped:
    """Return what ends a command whose transfer was refused: its id is spent. more: what else is known of why."""
    words = f"{_words(transfer_id, number)}{f' ({more})' if more else ''}"
    spent = "keeps the outcome of its first body" if is_conflict(number) else "stays refused"
    return EngineStopped(ExitCode.REFUSED, f"{words}; this id {spent}: use another for another try")


def refused_command(command_id: bytes, number: int) -> EngineStopped:
    """Return what ends a command about an account that was refused."""
    return EngineStopped(ExitCode.REFUSED, _words(command_id, number))


def meaning_of(number: int) -> str:
    """Say what an outcome means, as part of a sentence."""
    meaning = member_sentences(Outcome).get(Outcome(number).name, "see `posting-engine errors outcomes`").rstrip(".")
    return f"{meaning[:1].lower()}{meaning[1:]}"


def _words(request_id: bytes, number: int) -> str:
    return f"{as_typed(request_id)} was refused, {Outcome(number).name}: {meaning_of(number)}"
