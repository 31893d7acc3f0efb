"""Options and parameter types that several commands share."""

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import date
from pathlib import Path
from typing import Any, Final, cast

import click
from click.core import ParameterSource

from engine.config import PORT_MAX, ROUTERS_MAX, split_address
from engine.core.outcomes import is_conflict
from engine.exit_codes import EngineStopped, ExitCode
from engine.pacing.waits import USUAL_CALLER_TIMEOUT_S
from operations.common.account_names import TYPED_IDS_KEY, format_typed_id
from operations.common.cluster_file import FILE_NAME, LEDGER_PATTERN, REPLICA_NAMES, load_folder_config
from operations.common.cluster_reader import AllGroupsServer, cluster_reader
from operations.common.conflicts import format_conflict_warning
from operations.common.connection import STALE
from operations.common.output import explain_outcome
from operations.common.target import ClusterTarget
from operations.common.values import id_text, parse_id, parse_time
from operations.options.paths import FolderOrBucket
from postingengine.v1.outcomes import Outcome
from postingengine.v1.types_pb2 import Basis

GROUPS_DEFAULT: Final = 1
GROUPS_MAX: Final = 64
"""Maximum number of groups in a generated single-machine cluster. Each replica needs two ports."""
REPLICAS_DEFAULT: Final = 3
FOLDER_DEFAULT: Final = "data"
SERVER_VARIABLE: Final = "POSTING_ENGINE_SERVER"
DEADLINE_S_DEFAULT: Final = USUAL_CALLER_TIMEOUT_S
DEADLINE_S_MAX: Final = 1e6
CREDENTIAL_OPTION_HELP: Final = {
    "ca": "CA certificate of a secure cluster. Defaults to the one next to cluster.yml.",
    "cert": "Your certificate.",
    "key": "Its key.",
    "token": "File that holds your access token, used instead of a certificate.",
}
GRPC_SCHEMES: Final = ("dns:", "ipv4:", "ipv6:", "unix:")
"""Prefixes of addresses in gRPC's own syntax, which are passed to gRPC without validation."""


class ParsedParamType[Value](click.ParamType[Value]):
    """A click parameter type that converts text with a parser function.

    `name` is the placeholder shown in help. The parser must raise ValueError with a message for the user.
    """

    def __init__(self, name: str, parse: Callable[[str], Value]) -> None:
        self.name, self._parse = name, parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Value:
        """Parse the text, or fail with the parser's message. Defaults that are not strings are returned unchanged."""
        try:
            return self._parse(value) if isinstance(value, str) else cast(Value, value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


@contextmanager
def reporting_bad_value(name: str | None = None) -> Iterator[None]:
    """Convert a ValueError to a usage error about the option or argument `name`. A callback needs no name."""
    try:
        yield
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=name) from error


def limit_option[Command: Callable[..., Any]](items: str, default: int = 1000) -> Callable[[Command], Command]:
    """Build the option `--limit` of a command that lists `items`."""
    help_text = f"Maximum number of {items} to show."
    return click.option("--limit", type=click.IntRange(1), default=default, show_default=True, help=help_text)


def _parse_id_argument(text: str) -> bytes:
    """Parse an id and record the text that the user typed, so that error messages can repeat it."""
    id, ctx = parse_id(text), click.get_current_context(silent=True)
    if ctx is not None:
        ctx.meta.setdefault(TYPED_IDS_KEY, {})[id] = text
    return id


def _validate_ledger_spec(text: str) -> str:
    if not LEDGER_PATTERN.fullmatch(text):
        raise ValueError(f"{text!r} is not CODE:SCALE, such as EUR:2")
    return text


def parse_day(text: str) -> date:
    """Parse an ISO date, such as 2026-12-17. Raises ValueError with a message for the user."""
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a date: use the format 2026-12-17") from None


DATE: Final = ParsedParamType("date", lambda text: parse_day(text).isoformat())
ID: Final = ParsedParamType("id", _parse_id_argument)
TIME: Final = ParsedParamType("time", parse_time)
"""Parameter type for a date or time, which it converts to nanoseconds since the Unix epoch."""
NEW_LEDGER: Final = ParsedParamType("code:scale", _validate_ledger_spec)

folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=FOLDER_DEFAULT,
    show_default=True,
    help="Cluster folder, which holds cluster.yml, the data and the logs.",
)
new_folder_option = click.option(
    "--to",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Folder for the new cluster's cluster.yml and data. It must be new or empty.",
)
plain_option = click.option(
    "--plain",
    is_flag=True,
    help="Serve without TLS although the source cluster is secure. Anyone who reaches a port can then read "
    "and post everything, so use it only on an isolated machine.",
)
archive_argument = click.argument("archive", type=FolderOrBucket())
unique_ids_option = click.option(
    "--unique-ids/--no-unique-ids",
    default=True,
    help="Set `unique_ids` in cluster.yml, if the file does not state it yet. Without that check, two different "
    "transfers under one id can both post on several groups.  [default: on]",
)
groups_option = click.option(
    "--groups",
    type=click.IntRange(1, GROUPS_MAX),
    default=GROUPS_DEFAULT,
    show_default=True,
    help="Number of shard groups in a new cluster.yml. A group can be added later, but never removed.",
)
replicas_option = click.option(
    "--replicas",
    type=click.IntRange(1, len(REPLICA_NAMES)),
    default=REPLICAS_DEFAULT,
    show_default=True,
    help="Number of replicas per group in a new cluster.yml.",
)
routers_option = click.option(
    "--routers",
    type=click.IntRange(1, ROUTERS_MAX),
    default=1,
    show_default=True,
    help="Number of routers in a new cluster.yml.",
)
port_option = click.option(
    "--port",
    type=click.IntRange(1, PORT_MAX),
    help="Port of the first router in a new cluster.yml. Defaults to a free port.",
)
ledger_option = click.option(
    "--ledger",
    "ledgers",
    type=NEW_LEDGER,
    multiple=True,
    help="Ledger to define in a new cluster.yml, such as EUR:2. May be repeated.",
)
secure_option = click.option(
    "--secure", is_flag=True, help="Use TLS on every port, and create any missing certificates."
)
config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Path of the cluster's configuration file.",
)


process_config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    default="cluster.yml",
    show_default=True,
    help="Path of the cluster's configuration file.",
)
BASIS_BY_NAME: Final = {"booked": Basis.BASIS_BOOKED, "value": Basis.BASIS_VALUE}
basis_option = click.option(
    "--basis",
    type=click.Choice(list(BASIS_BY_NAME)),
    default="booked",
    show_default=True,
    help="Use the time when the engine booked each transfer (booked), or its value date (value).",
)
chart_option = click.option(
    "--chart",
    "chart_path",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="POSTING_ENGINE_CHART",
    help="Chart of accounts, which gives codes a name and a normal side. Defaults to the cluster's chart, or else to "
    "chart.toml in --folder. [env: POSTING_ENGINE_CHART]",
)
stale_option = click.option(
    "--stale",
    "consistency",
    is_flag=True,
    callback=lambda _ctx, _param, is_stale: STALE if is_stale else None,
    help="Read from a single replica, which may lag behind the leader.",
)


def with_server[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the connection options to a command and pass it an open `Server` as its first argument.

    The address comes from `--server`, the environment or cluster.yml.
    """
    return _inject_connection(command, ClusterTarget.connect)


def with_router[Command: Callable[..., Any]](command: Command) -> Command:
    """Pass a command a `Server` that reaches every group. A node that serves only one of several groups is rejected."""
    return _inject_connection(command, lambda target: target.connect(AllGroupsServer))


def with_server_to_read[Command: Callable[..., Any]](command: Command) -> Command:
    """Pass a read-only command a `Server` that returns results from the available groups even if others are down."""
    return _inject_connection(command, ClusterTarget.connect_to_read)


def with_cluster[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the connection options to a command and pass it a `ClusterReader` as its first argument."""
    return _inject_connection(
        command, lambda target: cluster_reader(target.server, target.folder, target.deadline, target.credentials())
    )


def unless_subcommand[Command: Callable[..., Any]](command: Command) -> Command:
    """Run a group's own function only if no subcommand follows. Its options must not precede a subcommand."""

    @functools.wraps(command)
    def run(**arguments: Any) -> Any:
        ctx = click.get_current_context()
        if ctx.invoked_subcommand is None:
            return command(**arguments)
        for option in ctx.command.params:
            if ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
                raise click.UsageError(f"write {option.opts[0]} after {ctx.invoked_subcommand!r}, not before it")
        return None

    return run  # type: ignore[return-value]


def _inject_connection[Command: Callable[..., Any]](
    command: Command, connect: Callable[[ClusterTarget], AbstractContextManager[object]]
) -> Command:
    @functools.wraps(command)
    def connected(*, target: ClusterTarget, **arguments: Any) -> Any:
        with connect(target) as connection:
            return command(connection, **arguments)

    return server_options(connected)  # type: ignore[return-value]


def server_options(command: Callable[..., Any], *, waits: bool = True) -> Callable[..., Any]:
    """Add the address, credential and deadline options to a command, and pass their values as `target`.

    Set `waits` to False to omit `--deadline` from a command that keeps running while servers are unavailable.
    """

    @functools.wraps(command)
    def with_target(*args: Any, **arguments: Any) -> Any:
        values: dict[str, Any] = {"deadline": DEADLINE_S_DEFAULT} | arguments
        if values["token"] is not None and values["server"] is None:
            values["server"] = find_token_address(values["folder"])
        target = ClusterTarget(**{name: values[name] for name in ClusterTarget._fields})
        arguments = {name: value for name, value in arguments.items() if name not in ClusterTarget._fields}
        return command(*args, target=target, **arguments)

    deadline = click.option(
        "--deadline",
        type=float,
        default=DEADLINE_S_DEFAULT,
        callback=_validate_deadline,
        show_default=True,
        help="Seconds to wait for a response. A value above the default also waits for groups that seem unresponsive.",
    )
    options = (
        click.option(
            "--server",
            envvar=SERVER_VARIABLE,
            callback=_validate_address,
            help=f"Address (host:port) of a router or node. [env: {SERVER_VARIABLE}]",
        ),
        click.option(
            "--folder",
            type=click.Path(file_okay=False, path_type=Path),
            default=FOLDER_DEFAULT,
            show_default=True,
            help="Connect to the router in this folder's cluster.yml, unless --server is given.",
        ),
        *([deadline] if waits else []),
        *(
            click.option(
                f"--{name}",
                type=click.Path(dir_okay=False, path_type=Path),
                envvar=f"POSTING_ENGINE_{name.upper()}",
                help=f"{help_text} [env: POSTING_ENGINE_{name.upper()}]",
            )
            for name, help_text in CREDENTIAL_OPTION_HELP.items()
        ),
    )
    for option in reversed(options):
        with_target = option(with_target)
    return with_target


def _validate_address(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Reject a malformed `--server` value, because gRPC would treat it as a host name and wait until the deadline."""
    if value and not value.startswith(GRPC_SCHEMES):
        with reporting_bad_value():
            split_address(value)
    return value


def _validate_deadline(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if not 0 < value <= DEADLINE_S_MAX:
        raise click.BadParameter(
            f"the deadline must be above 0 and at most {DEADLINE_S_MAX:g} seconds; got {value:g}", ctx=ctx, param=param
        )
    return value


def find_token_address(folder: Path) -> str:
    """Return the address of the first router in the folder's cluster.yml that accepts tokens.

    Raises `EngineStopped` if no router does.
    """
    address = next((router.tokens for router in load_folder_config(folder).routers if router.tokens), None)
    if address is None:
        message = (
            f"no router in {folder / FILE_NAME} accepts tokens: give a router `tokens: host:port`, or pass its "
            "address with --server"
        )
        raise EngineStopped(ExitCode.USAGE, message)
    return address


# Errors for refused requests. Each gives the name of the outcome and its meaning.


def build_transfer_refusal(transfer_id: bytes, outcome: int, detail: str = "") -> EngineStopped:
    """Build the error for a refused transfer, with the next step that is safe for its outcome.

    `outcome` is the outcome's number, and `detail` is any further explanation.
    """
    message = f"{_format_refusal(transfer_id, outcome)}{f' ({detail})' if detail else ''}"
    if is_conflict(outcome):
        return EngineStopped(ExitCode.REFUSED, f"{message}; {format_conflict_warning(id_text(transfer_id))}")
    change = "a new id and a value date after the locked period" if outcome == Outcome.PERIOD_LOCKED else "a new id"
    return EngineStopped(ExitCode.REFUSED, f"{message}; this id stays refused: use {change} to try again")


def build_account_refusal(command_id: bytes, outcome: int) -> EngineStopped:
    """Build the error for a refused request to create or update an account."""
    return EngineStopped(ExitCode.REFUSED, _format_refusal(command_id, outcome))


def _format_refusal(request_id: bytes, outcome: int) -> str:
    return f"{format_typed_id(request_id)} was refused, {Outcome(outcome).name}: {explain_outcome(outcome)}"
