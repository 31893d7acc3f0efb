"""Entry point of `posting-engine`: loads the requested command and turns failures into a message and an exit code."""

import errno
import importlib
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn

import click

from cli.cluster.server_imports import import_without_collections
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from engine.host.files import make_new_files_private
from engine.host.unix import IS_UNIX, build_unix_error
from operations.common.incomplete_results import require_no_incomplete_note
from operations.files.errors import list_details
from operations.options.paths import reject_urls_as_paths

COMMANDS_BY_TASK: Final = {
    "Start a cluster": {
        "demo": ("apps.beancount.demo", "demo"),
        "init": ("cli.cluster.up", "init"),
        "up": ("cli.cluster.up", "up"),
        "node": ("cli.cluster.processes", "node"),
        "router": ("cli.cluster.processes", "router"),
        "gateway": ("apps.gateway.command", "gateway"),
        "warm-up": ("cli.cluster.processes", "warm_up"),
    },
    "Accounts and transfers": {
        "ledgers": ("cli.admin.ledgers", "ledgers"),
        "accounts": ("cli.ledger.accounts", "accounts"),
        "post": ("cli.ledger.post", "post"),
        "pay": ("cli.ledger.payments", "pay"),
        "commit": ("cli.ledger.payments", "commit"),
        "release": ("cli.ledger.payments", "release"),
        "refund": ("cli.ledger.payments", "refund"),
        "annotate": ("cli.ledger.annotations", "annotate"),
        "erase": ("cli.ledger.erase", "erase"),
        "balance": ("cli.ledger.accounts", "balance"),
        "totals": ("cli.ledger.totals", "totals"),
        "statement": ("cli.ledger.statement", "statement"),
        "transfer": ("cli.ledger.transfer", "transfer"),
        "transfers": ("cli.ledger.transfers", "transfers"),
        "chain": ("cli.ledger.chain", "chain"),
        "payment": ("cli.ledger.payment", "payment"),
        "holds": ("cli.ledger.open", "holds"),
        "open": ("cli.ledger.open", "open_reservations"),
    },
    "Daily operations": {
        "day": ("cli.day.day", "day"),
        "job": ("apps.jobs.commands.job", "job"),
        "reverse": ("apps.jobs.commands.reverse", "reverse"),
        "match": ("apps.matching.commands.match", "match"),
    },
    "Accounting": {
        "report": ("cli.books.report", "report"),
        "chart": ("cli.books.settings", "chart"),
        "period": ("cli.books.settings", "period"),
    },
    "Import and export": {
        "import": ("cli.import_ledger", "import_ledger"),
        "events": ("cli.ledger.events", "events"),
        "subscriptions": ("cli.ledger.events", "subscriptions"),
        "relay": ("apps.relay.command", "relay"),
    },
    "Check the books": {
        "audit": ("cli.ledger.audit", "audit"),
        "reconcile": ("cli.ledger.reconcile", "reconcile"),
        "verify": ("cli.backups.verify", "verify"),
    },
    "Monitor": {
        "describe": ("cli.admin.describe", "describe"),
        "top": ("cli.admin.top", "top"),
        "console": ("apps.console.command", "console"),
        "hot": ("cli.admin.hot", "hot"),
        "settings": ("cli.admin.describe", "settings"),
        "targets": ("cli.admin.targets", "targets"),
        "probe": ("cli.probe", "probe"),
    },
    "Scale and maintain": {
        "groups": ("cli.admin.groups", "groups"),
        "split": ("cli.admin.hot", "split"),
        "merge": ("cli.admin.hot", "merge"),
        "route-chains": ("cli.admin.route_chains", "route_chains"),
        "replicas": ("cli.admin.replicas", "replicas"),
        "lead": ("cli.admin.replicas", "lead"),
        "accept-time": ("cli.admin.accept_time", "accept_time"),
        "replace": ("cli.admin.replicas", "replace"),
        "shrink": ("cli.backups.cold_history", "shrink"),
        "repair-cold": ("cli.backups.cold_history", "repair_cold"),
        "upgrade": ("cli.cluster.upgrade", "upgrade"),
    },
    "Backup and recovery": {
        "backup": ("cli.backups.backup", "backup"),
        "restore": ("cli.backups.restore", "restore"),
        "standby": ("cli.backups.standby", "standby"),
        "promote": ("cli.backups.standby", "promote"),
    },
    "Security": {
        "certs": ("cli.security.certs", "certs"),
        "roles": ("cli.security.roles", "roles"),
        "proposals": ("cli.security.proposals", "proposals"),
    },
    "Test and troubleshoot": {
        "bench": ("bench.commands.command", "bench"),
        "chaos": ("chaos.commands.command", "chaos"),
        "errors": ("cli.admin.errors", "errors"),
    },
}
"""The sections of `posting-engine --help`, each with its commands."""
COMMANDS: Final = {name: location for section in COMMANDS_BY_TASK.values() for name, location in section.items()}
"""Maps each command name to its module and attribute. Modules load on demand so that commands start quickly."""
ALIASES: Final = {"reservations": "holds", "pending": "open", "set-voters": "replicas"}
"""Maps each command alias to the original command name. The aliases are clearer, and both names work."""
COMMAND_HINTS: Final = {
    "status": "`posting-engine describe` shows the status of the cluster",
    "freeze": "`posting-engine accounts update ACCOUNT --freeze` freezes an account",
}
"""Advice for commands that users expect but that do not exist. Click would suggest only a similar spelling."""
INTERRUPTED_MESSAGE: Final = "Stopped."
SIGNAL_EXIT_CODE_BASE: Final = 128
"""Shells and container runtimes report death by a signal as this number plus the signal's number."""
SERVER_COMMANDS: Final = frozenset({"up", "node", "router", "demo"})
"""Long-running server commands. They convert gRPC's own output into log lines (`engine.process.logs`)."""
JSON_LOG_COMMANDS: Final = frozenset({"node", "router", "gateway", "console"})
"""The commands whose standard error is a JSON log, including the error that keeps them from starting."""
SETUP_COMMANDS: Final = frozenset({"init", "certs", "targets", "warm-up"})
"""The commands that write files for other users, and no ledger data. The files of all other commands are private."""
WINDOWS_COMMANDS: Final = frozenset(
    {
        *COMMANDS_BY_TASK["Accounts and transfers"],
        *("day", "events", "subscriptions", "audit", "reconcile", "describe", "hot", "settings", "targets", "probe"),
        *("split", "merge", "route-chains", "lead", "accept-time", "roles", "proposals", "errors"),
    }
)
"""The commands that only call a cluster. The others serve requests or lock files, which needs Unix."""
DISK_ERRNOS: Final = frozenset({errno.EIO, errno.ESTALE})
"""The errors of a failing disk or network folder. A failed read does not name its file."""
GRPC_ERRORS_ONLY: Final = ("GRPC_VERBOSITY", "ERROR")
"""Environment setting that hides gRPC's message for each failed TLS handshake.

Commands report the cause once instead.
"""


class LazyGroup(click.Group):
    """A click group that imports a command's module only when the command is looked up."""

    def __init__(self, **settings: Any) -> None:
        """Register a placeholder for each command, because click suggests corrections for typos from these names."""
        super().__init__(**settings)
        self.commands = dict.fromkeys([*COMMANDS, *ALIASES], click.Command(None))

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order of `COMMANDS`, followed by the aliases."""
        return [*COMMANDS, *ALIASES]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the command with this name or alias, or return None if there is none."""
        name = ALIASES.get(cmd_name, cmd_name)
        if name not in COMMANDS:
            return None
        if not (IS_UNIX or name in WINDOWS_COMMANDS):
            return _build_unix_only_command(name)
        module, attribute = COMMANDS[name]
        with _exit_on_ctrl_c(), import_without_collections():
            command: click.Command = getattr(importlib.import_module(module), attribute)
        return reject_urls_as_paths(command)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that the arguments name, or fail with the hint for an unknown command."""
        if args[0] in COMMAND_HINTS and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. {COMMAND_HINTS[args[0]]}.")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by task. On a narrow terminal a summary wraps instead of being cut off."""
        for task, names in COMMANDS_BY_TASK.items():
            rows = []
            for name in names:
                if (command := self.get_command(ctx, name)) is None:
                    continue
                aliases = [alias for alias, original in ALIASES.items() if original == name]
                rows.append((", ".join([name, *aliases]), command.get_short_help_str(limit=sys.maxsize)))
            with formatter.section(task):
                formatter.write_dl(rows)


def _build_unix_only_command(name: str) -> click.Command:
    @click.command(name, short_help="Needs Linux or macOS.", context_settings={"ignore_unknown_options": True})
    @click.argument("arguments", nargs=-1)
    def refuse(**_: object) -> None:
        raise build_unix_error(f"the command `{name}`")

    return refuse


@contextmanager
def _exit_on_ctrl_c() -> Iterator[None]:
    """Make Ctrl-C exit the process immediately while a command's modules are being imported.

    A partly imported library may mistake KeyboardInterrupt for a failure of its own, and no work needs cleanup yet.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    # The caller manages SIGINT.
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    signal.signal(signal.SIGINT, _exit_immediately)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _exit_immediately(_number: int, _frame: object) -> NoReturn:
    click.echo(INTERRUPTED_MESSAGE, err=True)
    os._exit(ExitCode.FAILED)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="posting-engine")
def posting_engine() -> None:
    """Run, use and audit a double-entry posting engine.

    Add --help to any command to see its options.
    """


@posting_engine.result_callback()
def _check_result(_result: object) -> None:
    require_no_incomplete_note()


def main() -> None:
    """Run the command line. Each expected failure ends with one message and an exit code from `engine.exit_codes`."""
    _exit_on_sigterm_as_first_process()
    if SETUP_COMMANDS.isdisjoint(sys.argv[1:2]):
        make_new_files_private()
    if SERVER_COMMANDS.isdisjoint(sys.argv[1:2]) or "--reload" in sys.argv:
        os.environ.setdefault(*GRPC_ERRORS_ONLY)  # gRPC reads this variable at import time.
    sys.exit(_run_command())


def _exit_on_sigterm_as_first_process() -> None:
    """Make SIGTERM end a container's first process, as it ends any other process.

    The kernel discards a signal sent to process 1 unless that process has a handler for it. Commands that drain before
    they stop replace this handler with their own.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda signal_number, _frame: os._exit(SIGNAL_EXIT_CODE_BASE + signal_number))


def _run_command() -> int:
    try:
        posting_engine(standalone_mode=False)
    except click.exceptions.Exit as exit_request:
        return exit_request.exit_code
    except click.ClickException as usage_error:
        usage_error.show()
        return ExitCode.USAGE
    except click.Abort, KeyboardInterrupt:
        click.echo(INTERRUPTED_MESSAGE, err=True)
        return ExitCode.FAILED
    except EngineStopped as error:
        return _report_failure([str(error), *list_details(error)], error.code)
    except OSError as error:
        if error.filename is None and error.errno not in DISK_ERRNOS:
            raise
        return _report_failure([_explain_file_error(error)], ExitCode.FAILED)
    return ExitCode.OK


def _explain_file_error(error: OSError) -> str:
    subject = "a file" if error.filename is None else repr(str(error.filename))
    if isinstance(error, PermissionError):
        advice = "run the command as the owner of that path, or correct the permissions of the path and its folders"
        return f"access to {subject} is denied: {advice}"
    return f"{subject} cannot be used ({error.strerror}): check the path and its disk, or use another copy"


def _report_failure(lines: list[str], code: ExitCode) -> ExitCode:
    if JSON_LOG_COMMANDS.isdisjoint(sys.argv[1:2]) or sys.stderr.isatty():
        click.echo("posting-engine: " + "\n".join(map(escape_for_terminal, lines)), err=True)
    else:
        from engine.process.logs import write_fatal_error

        write_fatal_error("\n".join(lines), code)
    return code
