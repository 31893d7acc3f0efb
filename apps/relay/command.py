"""The `relay` commands, which export ledger events to PostgreSQL, webhooks, Parquet, Kafka and NATS."""

import re
import sqlite3
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from time import sleep
from typing import TYPE_CHECKING, Any, Final, Unpack, cast
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from apps.relay.proposals import ProposalRelay, Publisher
from apps.relay.redaction import hide_from_process_list
from apps.relay.reporter import RelayReporter, name_relay
from apps.relay.rows import list_flag_names
from apps.relay.runner import BACKOFF_S_MIN, EventRejected, Relay, Sink, SinkUnavailable, print_relay_status
from apps.relay.state import open_dead_letters, read_binding, read_dead_letters
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.redaction import redact_address
from operations.common.account_reads import require_accounts_exist
from operations.common.connection import Server
from operations.common.cursor_binding import CursorBinding
from operations.common.envelope import parse_kind_and_subject
from operations.common.extras import import_extra
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.signals import stop_on_sigterm
from operations.common.values import NS_PER_S, format_timestamp, id_text
from operations.options.common import TIME, with_router
from operations.options.events import NOW, EventFilterOptions, build_event_filter, rebind_option, with_event_filter
from operations.options.owners import event_owners_option
from postingengine import AccountFlag, Client, Fault
from postingengine.following import Begin, Wanted
from postingengine.v1.admin_service_pb2 import BusinessDay, DescribeClusterRequest, ReadDaysRequest

if TYPE_CHECKING:
    from apps.relay.webhook import WebhookEndpoint

once_option = click.option(
    "--once",
    is_flag=True,
    help="Export the events up to now and exit. Fails if the engine or the target is unavailable for longer "
    "than --deadline.",
)
refusals_option = click.option(
    "--refusals",
    is_flag=True,
    help="Also export refused transfers, to `refusals`. An existing relay also needs --rebind, and then exports "
    "only new refusals.",
)


def schema_option[Command: Callable[..., Any]](help_text: str) -> Callable[[Command], Command]:
    """Build the `--schema` option, which names a PostgreSQL schema."""
    return click.option("--schema", default="posting_engine", show_default=True, callback=_require_name, help=help_text)


def _require_name(_context: click.Context, _option: click.Parameter, name: str) -> str:
    if not name:
        raise click.BadParameter("this option's value is empty; give a name, such as posting_engine")
    return name


STATE_DEFAULT: Final = "webhook.state"
DAY_MINUTES: Final = 24 * 60
DIFFERENCES_SHOWN_MAX: Final = 20
ADDRESS_IN_USAGE_ERROR: Final = re.compile(r"password\s*=.*|[^\s(']*(?:@|://)\S*")


def address_argument[Command: Callable[..., Any]](name: str) -> Callable[[Command], Command]:
    """Return the click argument for the address of a relay's target system, which may contain a secret."""
    return click.argument(name, envvar="POSTING_ENGINE_RELAY_URL", callback=_hide_address)


def _hide_address(_context: click.Context, _argument: click.Parameter, address: str) -> str:
    hide_from_process_list(address)
    return address


class RedactingGroup(click.Group):
    """A click command group that redacts passwords from usage errors, which would otherwise repeat a URL given in the
    wrong place.
    """

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, redacting any secrets in the message of a usage error."""
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            message = ADDRESS_IN_USAGE_ERROR.sub(lambda match: redact_address(match[0]), error.format_message())
            if message == error.format_message():
                raise
            raise click.UsageError(message, error.ctx) from None


@click.group(cls=RedactingGroup)
def relay() -> None:
    """Export ledger events to other systems.

    A relay delivers every event, even across crashes and outages. If a webhook refuses an event for three days, the
    relay skips that event until you run `relay retry`.

    Events from one group stay in order, so a transfer arrives before its commit, release or reversal. Events from
    different groups may arrive out of order by as much as a whole backlog, even for one account. To receive each
    account's entries in order, pass --entries to a webhook, Kafka or NATS relay.

    After a redaction, the PostgreSQL relay clears its copies of the texts. The other relays cannot change what they
    have delivered, so they send an event that names the redacted account or transfer. With --kind, name update-account
    and redact to receive those events. A relay with --entries sends none.

    In a checkout, `make relay` installs the dependencies. Elsewhere, use `pip install 'posting-engine[relay]'` for
    PostgreSQL and webhooks, and the extras [kafka], [nats] and [parquet] for the other targets.

    A cursor belongs to one target and one filter, and a relay refuses a schema, folder, state file or subscription that
    belongs to another. If several equal relays share a cursor, one is active and the others stand by. Each relay
    of ledger events reports its lag and its failures to the engine: see `posting-engine subscriptions list`.

    If URL or SERVERS contains a secret, pass it in POSTING_ENGINE_RELAY_URL instead, because other users can read a
    command line until the relay has started.

    After a restore, a relay that had exported later events refuses to continue. A relay that uses a subscription does
    continue, because its cursor was restored too. A transfer that a caller posts again is then delivered as a new event
    with the same transfer id.
    """


@relay.command()
@address_argument("url")
@schema_option("Schema in which to keep the tables.")
@event_owners_option
@refusals_option
@rebind_option
@once_option
@with_router
def postgres(
    server: Server, url: str, schema: str, owners: tuple[str, ...], refusals: bool, rebind: bool, once: bool
) -> None:
    """Mirror accounts and transfers into PostgreSQL.

    URL has the form postgresql://USER@HOST/DATABASE. Other users may see it, so keep the password in ~/.pgpass or
    PGPASSWORD. URL may point to a connection pooler, such as PgBouncer, in any mode except `statement`.

    The relay creates and migrates the tables of accounts, transfers and entries. It applies each event exactly once, so
    the balances equal the engine's. The views `balances` and `movements` show signed amounts in major units, account
    names, and the business day after that day has closed.

    A tenant's mirror, or one with --owner, also has a row for each counterparty. Its `created_at` is null, and its sums
    cover only the mirrored transfers. Other owners need a new schema. If an existing account gets one of the mirror's
    owners, the relay scans the journal for that account's earlier history.
    """
    _require_relay_module("postgres")
    from apps.relay.postgres import PostgresSink

    def read_closed_days() -> list[BusinessDay]:
        return list(server.call(server.admin.ReadDays, ReadDaysRequest()).days.closed)

    with stop_on_sigterm(), server.build_client(verifies_cluster=False) as client:
        sink = PostgresSink(url, schema, client, read_closed_days)
        name = name_relay("postgres", schema, redact_address(url))
        _run_relay(server, client, sink, name, 0, once=once, refusals=refusals, owners=owners, rebind=rebind)


@relay.command()
@address_argument("url")
@schema_option("Schema that holds the tables.")
@click.option("--since", "since_ns", type=TIME, default=0, help="Compare only transfers booked since this time (UTC).")
@event_owners_option
@json_option
@with_router
def compare(server: Server, url: str, schema: str, owners: tuple[str, ...], since_ns: int, as_json: bool) -> None:
    """Check a PostgreSQL mirror against the engine.

    Compares the tables that `relay postgres` keeps at URL with the engine, as of the mirror's cursor. The check covers
    ledgers, accounts (texts, limits, balances and reserved amounts), transfers, and entries with their numbers and
    running balances. It does not cover refusals or closed days.

    The relay and other traffic may keep running. The command rereads all events at about ten thousand per second, or
    only the newer ones with --since.

    Exits with CHECK_FAILED if anything differs, and with REFUSED if some accounts change too often to be compared.
    """
    _require_relay_module("postgres_check")
    from apps.relay.postgres_check import compare_copy

    try:
        with server.build_client() as client:
            comparison = compare_copy(client, url, schema, server.deadline_s, since_ns, owners)
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.told.is_transient else ExitCode.REFUSED
        raise EngineStopped(
            code,
            f"the comparison is incomplete: {fault}; check the cluster with `posting-engine describe`, and compare "
            "again",
        ) from fault
    rows = [
        row
        for difference in comparison.differences[:DIFFERENCES_SHOWN_MAX]
        for row in _format_account_differences(difference)
    ]
    row_differences = [
        (id_text(mismatch.transfer), mismatch.what, mismatch.copy, mismatch.engine)
        for mismatch in comparison.rows.mismatches
    ]
    if as_json:
        summary = {
            "accounts": comparison.accounts,
            "different": len(comparison.differences),
            "moving": len(comparison.changing_accounts),
            "moving_accounts": [id_text(account) for account in comparison.changing_accounts],
            "transfers": comparison.rows.transfers,
            "different_rows": comparison.rows.mismatch_count,
            "as_of": format_timestamp(comparison.as_of),
            "differences": _differences_to_json("account", rows),
            "row_differences": _differences_to_json("of", row_differences),
        }
        print_json(summary)
    elif rows or row_differences or comparison.changing_accounts:
        changing_rows = [
            (id_text(account), "account", "not compared", "changed during every attempt")
            for account in comparison.changing_accounts
        ]
        print_table(["account or transfer", "what", "PostgreSQL", "should be"], rows + row_differences + changing_rows)
    if comparison.differences or comparison.rows.mismatch_count:
        counts = [
            (len(comparison.differences), "accounts"),
            (comparison.rows.mismatch_count, "rows of transfers and entries"),
        ]
        message = " and ".join(f"{count} {label}" for count, label in counts if count) + " differ"
        if comparison.changing_accounts:
            message += f", and {len(comparison.changing_accounts)} accounts could not be compared"
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{message}: drop schema {schema} so that the relay rebuilds it")
    if comparison.changing_accounts:
        message = (
            f"{len(comparison.changing_accounts)} accounts changed during every attempt to compare them; "
            "everything else is equal"
        )
        raise EngineStopped(ExitCode.REFUSED, f"{message}: compare again when there is less traffic")
    if not as_json:
        transfers = f"{comparison.rows.transfers} transfers with their entries"
        print_line(
            f"All {comparison.accounts} accounts are equal, and all {transfers}, as of "
            f"{format_timestamp(comparison.as_of)}."
        )


def _differences_to_json(subject_key: str, rows: list[tuple[str, str, str, str]]) -> list[dict[str, str]]:
    return [dict(zip((subject_key, "what", "copy", "engine"), map(str, row), strict=True)) for row in rows]


def _format_account_differences(difference: Any) -> list[tuple[str, str, str, str]]:
    """Return one table row for each field of an account that differs between the PostgreSQL mirror and the engine.

    Amounts are in minor units.
    """
    if difference.copy is None or difference.engine is None:
        mirror_value, engine_value = (
            "missing" if side is None else "there" for side in (difference.copy, difference.engine)
        )
        return [(id_text(difference.account), "account", mirror_value, engine_value)]
    return [
        (id_text(difference.account), name.replace("_", " "), _format_value(mirror_value), _format_value(engine_value))
        for (name, mirror_value), engine_value in zip(
            difference.copy.list_fields().items(), difference.engine.list_fields().values(), strict=True
        )
        if mirror_value not in (engine_value, None)
    ]


def _format_value(value: object) -> str:
    return ",".join(list_flag_names(value)) or "none" if isinstance(value, AccountFlag) else str(value)


event_filter_options = with_event_filter("Time or cursor to start from, or `now`. Required unless a cursor is stored.")
state_option = click.option(
    "--state",
    type=click.Path(dir_okay=False, path_type=Path),
    default=STATE_DEFAULT,
    show_default=True,
    help="File that stores the relay's cursor and the refused events.",
)
secret_option = click.option(
    "--secret",
    type=click.Path(dir_okay=False, path_type=Path),
    default="webhook.secret",
    show_default=True,
    help="File that holds the signing secret. It is created if missing.",
)


def subscription_option[Command: Callable[..., Any]](default: str) -> Callable[[Command], Command]:
    """Build the `--subscription` option, which names a cursor that the engine stores."""
    return click.option(
        "--subscription",
        default=default,
        show_default=True,
        help="Name under which the engine stores the cursor. Only one relay at a time can use it.",
    )


@relay.command()
@address_argument("url")
@state_option
@secret_option
@click.option(
    "--attempts",
    type=click.IntRange(1),
    help="Attempts before a refused event moves to the dead-letter list, at four per minute. "
    "An entry never moves there.  [default: three days]",
)
@click.option("--subscription", help="Store the cursor in the engine under this name, for relays on several machines.")
@event_filter_options
@rebind_option
@once_option
@with_router
def webhook(
    server: Server,
    url: str,
    state: Path,
    secret: Path,
    attempts: int | None,
    subscription: str | None,
    chosen: EventFilterOptions,
    rebind: bool,
    once: bool,
) -> None:
    """Send events to a webhook.

    Each event goes to URL as a CloudEvent in JSON, signed according to Standard Webhooks. A group's events arrive in
    order and at least once, except for dead letters. Use the `webhook-id` header to detect duplicates.

    The relay waits while URL is unreachable or responds with 408, 429, 502, 503 or 504. Status 410 stops the relay.
    After any other status except 2xx, it retries the event for three days, and then moves it to the dead-letter list:
    see `relay dead` and `relay retry`. With --once, the relay then exits with INCOMPLETE. With --entries, it retries
    without limit, so that each account's entries stay in order. Redirects are not followed.
    """
    _require_relay_module("webhook")
    from apps.relay.webhook import WebhookSink

    _require_own_secret(state, secret)
    receiver = _build_webhook_receiver(url, secret)
    begins_elsewhere = subscription is not None and chosen["begin"] not in (None, NOW)
    sink = WebhookSink(receiver, state, attempts, ignore_saved_cursor=begins_elsewhere)
    name = name_relay("webhook", urlsplit(url).hostname or "", state.resolve())
    _relay_selected_events(server, sink, subscription, chosen, rebind=rebind, once=once, name=name)
    if once and sink.dead_letter_count:
        message = f"{receiver.name} refused {sink.dead_letter_count} events, which are now dead letters"
        raise EngineStopped(ExitCode.INCOMPLETE, f"{message}: repair the receiver, and run `relay retry`")


def _require_own_secret(state: Path, secret: Path) -> None:
    """Raise `EngineStopped` if a second relay in a folder would sign with the first relay's secret by default.

    Either receiver could then forge requests to the other.
    """
    is_default = click.get_current_context().get_parameter_source("secret") is ParameterSource.DEFAULT
    if is_default and not exists(state) and exists(secret) and exists(Path(STATE_DEFAULT)):
        message = f"{secret} is the secret of the relay that uses {STATE_DEFAULT}: give this relay its own --secret"
        raise EngineStopped(ExitCode.REFUSED, message)


@relay.command()
@state_option
@json_option
def dead(state: Path, as_json: bool) -> None:
    """List the events that a webhook refused."""
    with open_dead_letters(state) as database:
        rows = [
            (format_timestamp(letter.at * NS_PER_S), letter.id, *parse_kind_and_subject(letter.body), letter.why)
            for letter in read_dead_letters(database)
        ]
    if as_json:
        names = ("at", "event", "kind", "subject", "why")
        print_json([dict(zip(names, row, strict=True)) for row in rows])
    elif rows:
        print_table(["put aside", "event", "kind", "transfer or account", "why"], rows)
    else:
        print_line("Nothing was refused.")


@relay.command()
@address_argument("url")
@state_option
@secret_option
def retry(url: str, state: Path, secret: Path) -> None:
    """Resend the events that a webhook refused.

    Each event that URL accepts is removed from the dead-letter list. URL must be the one that refused the events. If
    the receiver has moved, first run `relay webhook --rebind` with the new URL.
    """
    _require_relay_module("webhook")

    receiver = _build_webhook_receiver(url, secret)
    accepted_count = refused_count = 0
    with open_dead_letters(state) as database:
        _require_same_receiver(database, state, receiver)
        for letter in read_dead_letters(database):
            try:
                receiver.send(letter.id, letter.body)
            except EventRejected:
                refused_count += 1
                continue
            except SinkUnavailable as error:
                raise EngineStopped(
                    ExitCode.UNREACHABLE, f"{error}; {accepted_count} events were delivered before the failure"
                ) from error
            with database:
                database.execute("DELETE FROM dead WHERE number = ?", [letter.number])
            accepted_count += 1
    print_line(f"{accepted_count} events were taken, {refused_count} refused again.")
    if refused_count:
        message = f"{receiver.name} still refuses {refused_count} events: `posting-engine relay dead` lists them"
        raise EngineStopped(ExitCode.REFUSED, message)


def _require_same_receiver(database: sqlite3.Connection, state: Path, receiver: WebhookEndpoint) -> None:
    """Raise `EngineStopped` unless the dead letters of a state file are meant for `receiver`."""
    if stored := read_binding(database):
        is_other = CursorBinding(receiver.target, {}).has_other_target(stored)
    else:  # A file without a binding has only the receiver's host, in the reason for each dead letter.
        is_other = not all(letter.why.startswith(f"{receiver.name} ") for letter in read_dead_letters(database))
    if is_other:
        message = f"the dead letters in {state} belong to another URL, so none was sent"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: pass that URL, or the --state of this URL's relay")


@relay.command()
@click.argument("files", metavar="FOLDER", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--every",
    type=click.FloatRange(0, DAY_MINUTES),
    default=60,
    show_default=True,
    help="Minutes between new files. Heavy traffic produces files sooner.",
)
@click.option(
    "--ids",
    type=click.Choice(["uuid", "text"]),
    help="Id format for a new folder: Parquet's UUID type, or text, which Spark requires.  [default: uuid]",
)
@event_owners_option
@refusals_option
@rebind_option
@once_option
@with_router
def parquet(
    server: Server,
    files: Path,
    every: float,
    ids: str | None,
    owners: tuple[str, ...],
    refusals: bool,
    rebind: bool,
    once: bool,
) -> None:
    """Export transfers and accounts to Parquet files.

    Files are written below FOLDER, partitioned by ledger and booking day. Each file appears complete and never changes,
    and each event appears once. You may move or delete the files. FOLDER/redactions lists the accounts and transfers
    whose texts you must clear from earlier files.

    DuckDB reads 'FOLDER/transfers/**/*.parquet' and pandas reads FOLDER/transfers. Spark requires a folder that was
    started with --ids text.

    With --owner, an account that gets its owner later is exported from that update on.

    Amounts are in minor units of `ledger_code`, with `scale` decimal places. An amount of 39 digits appears only in
    `amount_text`, because no Parquet reader supports such numbers. Accounts show the `name`, `owner` and limits that
    they had when the file was written.
    """
    _require_relay_module("parquet", "parquet")
    from apps.relay.parquet import ParquetSink

    with stop_on_sigterm(), server.build_client(verifies_cluster=False) as client:
        sink = ParquetSink(files, every * 60, ids, client)
        name = name_relay("parquet", files.resolve().name, files.resolve())
        _run_relay(server, client, sink, name, 0, once=once, refusals=refusals, owners=owners, rebind=rebind)


@relay.command()
@address_argument("servers")
@click.option(
    "--topic", default="posting-engine", show_default=True, help="Topic to publish to. It must already exist."
)
@click.option(
    "--order-by",
    type=click.Choice(["account", "reference"]),
    default="account",
    show_default=True,
    help="Partition key: the debit account or the reference. With --entries, it is the entry's account.",
)
@click.option(
    "--properties",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File of librdkafka settings as NAME=VALUE lines, such as sasl.password.",
)
@subscription_option("kafka")
@event_filter_options
@rebind_option
@once_option
@with_router
def kafka(
    server: Server,
    servers: str,
    topic: str,
    order_by: str,
    properties: Path | None,
    subscription: str,
    chosen: EventFilterOptions,
    rebind: bool,
    once: bool,
) -> None:
    """Publish events to Kafka.

    SERVERS lists the brokers as HOST:PORT,... Each event is a CloudEvent in JSON.

    After a failure, the relay reads the topic's latest messages and skips the events that are already there. An event
    can still be published twice if the relay may not read the topic or a message arrives late. Use the envelope's `id`
    and `source` to detect duplicates.
    """
    if chosen["entries"] and order_by == "reference":
        raise click.UsageError("--entries keys each message by its account: omit --order-by")
    _require_relay_module("kafka", "kafka")
    from apps.relay.kafka import KafkaSink

    sink = KafkaSink(servers, topic, properties, by_reference=order_by == "reference")
    _relay_selected_events(server, sink, subscription, chosen, rebind=rebind, once=once)


@relay.command()
@address_argument("servers")
@click.option(
    "--subject",
    default="posting-engine",
    show_default=True,
    help="Subject prefix. Events go to SUBJECT.LEDGER.KIND, which a stream must capture.",
)
@click.option("--credentials", type=click.Path(dir_okay=False, path_type=Path), help="NATS credentials file.")
@subscription_option("nats")
@event_filter_options
@rebind_option
@once_option
@with_router
def nats(
    server: Server,
    servers: str,
    subject: str,
    credentials: Path | None,
    subscription: str,
    chosen: EventFilterOptions,
    rebind: bool,
    once: bool,
) -> None:
    """Publish events to NATS JetStream.

    SERVERS has the form nats://HOST:PORT,... Each event is a CloudEvent in JSON. A group's events arrive in order and
    at least once.

    A stream drops duplicates within its duplicate window, which defaults to two minutes. After a longer outage, the
    relay reads the stream's latest messages and skips the events that are already there. A work-queue or interest
    stream retains no messages to read, so it may then receive an event twice with the same id.
    """
    _require_relay_module("nats", "nats")
    from apps.relay.nats import NatsSink

    sink = NatsSink(servers, subject, credentials)
    _relay_selected_events(server, sink, subscription, chosen, rebind=rebind, once=once)


@relay.command()
@address_argument("url")
@click.option(
    "--state",
    type=click.Path(dir_okay=False, path_type=Path),
    default="proposals.state",
    show_default=True,
    help="File that stores the ids of the delivered events.",
)
@click.option(
    "--secret",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A webhook's signing secret, librdkafka's properties or NATS credentials.  [default for a webhook: "
    "proposals.secret, which is created if missing]",
)
@click.option(
    "--topic", default="posting-engine-proposals", show_default=True, help="Kafka topic, or NATS subject prefix."
)
@rebind_option
@once_option
@with_router
def proposals(server: Server, url: str, state: Path, secret: Path | None, topic: str, rebind: bool, once: bool) -> None:
    """Send the creation and end of each proposal.

    URL is a webhook, kafka://HOST:PORT,... or nats://HOST:PORT,... Each event is a CloudEvent in JSON, and arrives at
    least once. It names the proposal and its callers, but no account, amount or reason. The relay retries a refused
    event without limit. It needs the role audit for all ledgers.

    A new relay starts with the proposals that `proposals list --all` shows. A relay misses events if it is stopped
    while more than 1000 proposals end.
    """
    publisher: Publisher
    if url.startswith("kafka://"):
        _require_relay_module("kafka", "kafka")
        from apps.relay.kafka import KafkaSink

        publisher = KafkaSink(url.removeprefix("kafka://"), topic, secret, by_reference=False)
    elif url.startswith(("nats://", "tls://")):
        _require_relay_module("nats", "nats")
        from apps.relay.nats import NatsSink

        publisher = NatsSink(url, topic, secret)
    else:
        _require_relay_module("webhook")
        publisher = _build_webhook_receiver(url, secret or Path("proposals.secret"))
    with stop_on_sigterm():
        ProposalRelay(server, publisher, state, rebinds=rebind).run(once=once)


def _relay_selected_events(
    server: Server,
    sink: Sink,
    subscription: str | None,
    chosen: EventFilterOptions,
    *,
    rebind: bool,
    once: bool,
    name: str = "",
) -> None:
    """Relay the selected events to a sink. If `subscription` is set, the engine stores the cursor under that name.

    Otherwise operators see the relay under `name`.
    """
    event_filter = _resolve_event_filter(server, chosen, subscription, once=once)
    try:
        require_accounts_exist(server, chosen["accounts"])
    except EngineStopped as error:
        if error.code is not ExitCode.UNREACHABLE:
            raise
        # The engine is unreachable, and the relay will wait for it.
    with stop_on_sigterm(), server.build_client(verifies_cluster=False) as client:
        _run_relay(server, client, sink, name, chosen["begin"], once=once, **event_filter | Wanted(rebind=rebind))


def _resolve_event_filter(
    server: Server, chosen: EventFilterOptions, subscription: str | None, *, once: bool
) -> Wanted:
    """Build the event filter from the command's options.

    Resolving ledger codes requires the engine, so this function waits for it unless `once` is set. Raises
    `EngineStopped`.
    """
    has_warned = False
    while True:
        try:
            return build_event_filter(server, chosen, subscription)
        except EngineStopped as error:
            if once or error.code is not ExitCode.UNREACHABLE:
                raise
            if not has_warned:
                print_relay_status(f"{error}; retrying")
            has_warned = True
        sleep(BACKOFF_S_MIN)


def _run_relay(
    server: Server, client: Client, sink: Sink, name: str, begin: Begin, *, once: bool, **event_filter: Unpack[Wanted]
) -> None:
    subscription = event_filter.get("subscription")
    fetch_cluster_id = partial(_fetch_cluster_id, server, sink, subscription, begin is not None)
    relay = Relay(client, fetch_cluster_id, sink, None if begin == NOW else begin, print_relay_status, **event_filter)
    ledgers = cast(Iterable[int], event_filter.get("ledgers", ()))  # `build_event_filter` has resolved the codes.
    with RelayReporter(server, relay, subscription or name, ledgers, copies_cursor=not subscription, once=once):
        relay.run(once=once, timeout_s=server.deadline_s)


def _fetch_cluster_id(server: Server, sink: Sink, subscription: str | None, has_start: bool, begins_now: bool) -> str:
    """Return the cluster's id, and check that the relay knows where to start. Raises `EngineStopped`.

    `has_start` says whether `--from` was given. `begins_now` says whether the relay would start with new events, should
    the engine have no cursor. That needs `--from now`, because a relay that has lost its cursor would skip events.
    """
    description = server.call(server.admin.DescribeCluster, DescribeClusterRequest())
    if any(cursor.subscription == subscription for group in description.groups for cursor in group.subscriptions):
        sink.may_be_ahead_of_cursor = True
        print_relay_status(f"resuming the existing subscription {subscription}")
    elif begins_now and not has_start:
        if subscription is not None and description.unreachable:
            message = f"subscription {subscription} cannot be found while a group is unavailable"
            raise EngineStopped(ExitCode.UNREACHABLE, f"{message}: check the cluster with `posting-engine describe`")
        advice = "pass --from with the time at which to start, or `--from now` to skip all earlier events"
        raise EngineStopped(ExitCode.USAGE, f"no cursor is stored for this relay: {advice}")
    elif begins_now:
        print_relay_status("no cursor is stored yet: starting with new events")
    return str(description.cluster_id)


def _build_webhook_receiver(url: str, secret: Path) -> WebhookEndpoint:
    from apps.relay.webhook import WebhookEndpoint, load_or_create_secret

    signing_secret, is_new = load_or_create_secret(secret)
    receiver = WebhookEndpoint(url, signing_secret)
    if is_new:
        print_relay_status(f"created a signing secret in {secret}: give it to the receiver to verify signatures")
    return receiver


def _require_relay_module(name: str, extra: str = "relay") -> None:
    """Check that a module of `apps.relay` imports, or explain which optional dependency must be installed."""
    import_extra(f"apps.relay.{name}", extra)
