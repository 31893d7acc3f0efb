"""`posting-engine relay`: events carried into other systems."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import sleep
from typing import Any, Final, Unpack

import click

from apps.common.connection import Server
from apps.common.event_stream import client_of
from apps.common.extras import import_extra
from apps.common.output import json_option, print_json, print_table, say
from apps.common.values import NS_PER_S, id_text, time_text
from apps.relay.envelope import named_in
from apps.relay.redaction import hide_from_process_list, redact_address
from apps.relay.rows import names_of
from apps.relay.runner import PAUSE_S_MIN, Relay, Sink, SinkAway, SinkRefuses, say_on_stderr, stopped_by_sigterm
from apps.relay.state import dead_letters, letters_in
from cli.ledger.accounts import require_there
from cli.ledger.event_options import Chosen, choosing, wanted_of
from cli.options import TIME, Command, with_router
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AccountFlag, Client, Fault
from postingengine.following import Begin, Wanted
from postingengine.v1.admin_service_pb2 import BusinessDay, DescribeClusterRequest, ReadDaysRequest

once_option = click.option(
    "--once",
    is_flag=True,
    help="Carry what has happened by now, and end; an error if either side is away for longer than --deadline.",
)
refusals_option = click.option(
    "--refusals",
    is_flag=True,
    help="Keep refused transfers, too, in `refusals`; where a relay has begun, those from now on.",
)


def schema_option(words: str) -> Callable[[Command], Command]:
    """Return the option that names a schema of PostgreSQL; `words`: its help."""
    return click.option("--schema", default="posting_engine", show_default=True, callback=_require_name, help=words)


def _require_name(_context: click.Context, _option: click.Parameter, name: str) -> str:
    if not name:
        raise click.BadParameter("it is empty; give a name, such as posting_engine")
    return name


DAY_MINUTES: Final = 24 * 60
DIFFERENCES_SHOWN: Final = 20
ADDRESS_IN_USAGE_ERROR: Final = re.compile(r"password\s*=.*|[^\s(']*(?:@|://)\S*")


def address_argument(name: str) -> Callable[[Command], Command]:
    """Return the argument for the address of a sink, which may contain a secret."""
    return click.argument(name, envvar="POSTING_ENGINE_RELAY_URL", callback=_hide_address)


def _hide_address(_context: click.Context, _argument: click.Parameter, address: str) -> str:
    hide_from_process_list(address)
    return address


class RedactingGroup(click.Group):
    """A command group whose usage errors do not repeat the secrets of a misplaced address."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand."""
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            message = ADDRESS_IN_USAGE_ERROR.sub(lambda found: redact_address(found[0]), error.format_message())
            if message == error.format_message():
                raise
            raise click.UsageError(message, error.ctx) from None


@click.group(cls=RedactingGroup)
def relay() -> None:
    """Carry what happens into other systems: each event, whatever fails meanwhile.

    Each group's events keep their order, a transfer before what follows it. Those of different groups, also of one
    account, may overtake each other by a whole backlog: their `timestamp` orders them.

    `make relay` installs what they need in a checkout. Elsewhere `pip install 'posting-engine[relay]'` does for
    PostgreSQL and webhooks, and [kafka], [nats] and [parquet] for the rest.
    Of several relays with one database, folder, state file or subscription one works, and the others stand by.

    If URL or SERVERS contains a secret, pass it in POSTING_ENGINE_RELAY_URL instead, because other users can read a
    command line until the relay has started.

    After a restore, relays that had carried more refuse to go on, but those of a subscription do not: its place was
    restored, too. What callers post again then comes again, as another event with the same transfer id.
    """


@relay.command()
@address_argument("url")
@schema_option("Where to keep the tables.")
@refusals_option
@once_option
@with_router
def postgres(server: Server, url: str, schema: str, refusals: bool, once: bool) -> None:
    """Keep tables of all accounts, transfers and entries in the PostgreSQL database at URL.

    URL is postgresql://USER@HOST/DATABASE; others may see it: keep the password in ~/.pgpass or PGPASSWORD. The tables
    are made and brought to later versions; each event counts once, and balances equal the engine's. The views
    `balances` and `movements` have whole units, signs, names, and the business day once that is closed. URL may be
    a pool's, such as PgBouncer's, in any mode but `statement`.
    """
    module = _module("postgres")

    def closed_days() -> list[BusinessDay]:
        return list(server.ask(server.admin.ReadDays, ReadDaysRequest()).days.closed)

    with stopped_by_sigterm(), client_of(server) as client:
        _carry(server, client, module.Postgres(url, schema, client, closed_days), 0, once=once, refusals=refusals)


@relay.command()
@address_argument("url")
@schema_option("Where the tables are.")
@click.option("--since", "since_ns", type=TIME, default=0, help="Compare only transfers booked since this time, UTC.")
@json_option
@with_router
def compare(server: Server, url: str, schema: str, since_ns: int, as_json: bool) -> None:
    """Compare what `relay postgres` keeps in the database at URL with the engine, as of the copy's place.

    Ledgers, accounts with their texts, limits, balances and what is reserved on them, each transfer, and each entry
    with its number and running balance; neither refusals nor closed days.

    The relay, and those who post, may go on meanwhile. Reads all events again, some ten thousand
    a second, or with --since the newer ones. Ends with CHECK_FAILED if anything differs, and with REFUSED if some
    accounts are posted to whenever they are looked at.
    """
    module = _module("postgres_check")
    try:
        with client_of(server) as client:
            found = module.compare(client, url, schema, server.deadline_s, since_ns)
    except Fault as fault:
        code = ExitCode.UNREACHABLE if fault.told.is_transient else ExitCode.REFUSED
        raise EngineStopped(code, f"not all was compared: {fault}") from fault
    rows = [row for one in found.differences[:DIFFERENCES_SHOWN] for row in _differing(one)]
    amiss = [(id_text(one.transfer), one.what, one.copy, one.engine) for one in found.rows.shown]
    if as_json:
        of_accounts = {"accounts": found.accounts, "different": len(found.differences), "moving": len(found.moving)}
        of_rows = {"transfers": found.rows.transfers, "different_rows": found.rows.amiss}
        differing = {"differences": _named("account", rows), "row_differences": _named("of", amiss)}
        moving_accounts = [id_text(one) for one in found.moving]
        told = {**of_accounts, "moving_accounts": moving_accounts, **of_rows, "as_of": time_text(found.as_of)}
        print_json({**told, **differing})
    elif rows or amiss or found.moving:
        moving = [
            (id_text(one), "account", "not compared", "posted to whenever it was looked at") for one in found.moving
        ]
        print_table(["account or transfer", "what", "PostgreSQL", "should be"], rows + amiss + moving)
    if found.differences or found.rows.amiss:
        counts = [(len(found.differences), "accounts"), (found.rows.amiss, "rows of transfers and entries")]
        words = " and ".join(f"{count} {what}" for count, what in counts if count) + " differ"
        words += f", and {len(found.moving)} accounts could not be compared" if found.moving else ""
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{words}: drop schema {schema} to have all of it made anew")
    if found.moving:
        words = f"{len(found.moving)} accounts were posted to whenever they were looked at; all else is equal"
        raise EngineStopped(ExitCode.REFUSED, f"{words}: compare again when there is less traffic")
    if not as_json:
        transfers = f"{found.rows.transfers} transfers with their entries"
        say(f"All {found.accounts} accounts are equal, and all {transfers}, as of {time_text(found.as_of)}.")


def _named(first: str, rows: list[tuple[str, str, str, str]]) -> list[dict[str, str]]:
    return [dict(zip((first, "what", "copy", "engine"), map(str, row), strict=True)) for row in rows]


def _differing(one: Any) -> list[tuple[str, str, str, str]]:
    """Return what is not the same of an account; amounts in minor units."""
    if one.copy is None or one.engine is None:
        copied, engine = ("missing" if side is None else "there" for side in (one.copy, one.engine))
        return [(id_text(one.account), "account", copied, engine)]
    return [
        (id_text(one.account), name.replace("_", " "), _shown(copied), _shown(engine))
        for name, copied, engine in zip(one.copy._fields, one.copy, one.engine, strict=True)
        if copied not in (engine, None)
    ]


def _shown(value: object) -> str:
    return ",".join(names_of(value)) or "none" if isinstance(value, AccountFlag) else str(value)


choosing_option = choosing("Where a first start begins.  [default: now]")
state_option = click.option(
    "--state",
    type=click.Path(dir_okay=False, path_type=Path),
    default="webhook.state",
    show_default=True,
    help="The file that remembers the place, and what was refused.",
)
secret_option = click.option(
    "--secret",
    type=click.Path(dir_okay=False, path_type=Path),
    default="webhook.secret",
    show_default=True,
    help="The file with the secret that signs, made if missing.",
)


def subscription_option(default: str) -> Callable[[Command], Command]:
    """Return the option that names a place which the engine keeps."""
    return click.option(
        "--subscription",
        default=default,
        show_default=True,
        help="The name under which the engine keeps the place; one relay at a time has it.",
    )


@relay.command()
@address_argument("url")
@state_option
@secret_option
@click.option(
    "--attempts",
    type=click.IntRange(1),
    default=30,
    show_default=True,
    help="Before a refused event is put aside; 30 take six minutes.",
)
@click.option("--subscription", help="Let the engine keep the place by this name: for relays on several machines.")
@choosing_option
@once_option
@with_router
def webhook(
    server: Server,
    url: str,
    state: Path,
    secret: Path,
    attempts: int,
    subscription: str | None,
    chosen: Chosen,
    once: bool,
) -> None:
    """Send each event to URL, as a CloudEvent in JSON, signed as Standard Webhooks says.

    A group's arrive in order, at least once: `webhook-id` tells repeats. While URL is away, or answers 408, 429, 502,
    503 or 504, the relay waits. What gets another answer than 2xx is tried again, then put aside: see `relay dead` and
    `relay retry`. Redirects are not followed.
    """
    module = _module("webhook")
    receiver = _receiver(module, url, secret)
    begins_elsewhere = subscription is not None and chosen["begin"] is not None
    sink = module.WebhookSink(receiver, state, attempts, begins_elsewhere=begins_elsewhere)
    _follow(server, sink, subscription, chosen, once=once)


@relay.command()
@state_option
@json_option
def dead(state: Path, as_json: bool) -> None:
    """List the events that a webhook refused."""
    with dead_letters(state) as database:
        rows = [(time_text(one.at * NS_PER_S), one.id, *named_in(one.body), one.why) for one in letters_in(database)]
    if as_json:
        names = ("at", "event", "kind", "subject", "why")
        print_json([dict(zip(names, row, strict=True)) for row in rows])
    elif rows:
        print_table(["put aside", "event", "kind", "transfer or account", "why"], rows)
    else:
        say("Nothing was refused.")


@relay.command()
@address_argument("url")
@state_option
@secret_option
def retry(url: str, state: Path, secret: Path) -> None:
    """Send the events that a webhook refused to URL again; those that it takes leave the list."""
    module = _module("webhook")
    receiver = _receiver(module, url, secret)
    taken = refused = 0
    with dead_letters(state) as database:
        for letter in letters_in(database):
            try:
                receiver.send(letter.id, letter.body)
            except SinkRefuses:
                refused += 1
                continue
            except SinkAway as away:
                raise EngineStopped(ExitCode.UNREACHABLE, f"{away}; {taken} events were taken before") from away
            with database:
                database.execute("DELETE FROM dead WHERE number = ?", [letter.number])
            taken += 1
    say(f"{taken} events were taken, {refused} refused again.")
    if refused:
        words = f"{receiver.name} refuses {refused} events: `posting-engine relay dead` lists them"
        raise EngineStopped(ExitCode.REFUSED, words)


@relay.command()
@click.argument("files", metavar="FOLDER", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--every",
    type=click.FloatRange(0, DAY_MINUTES),
    default=60,
    show_default=True,
    help="Minutes after which there are new files, sooner if much happens.",
)
@click.option(
    "--ids",
    type=click.Choice(["uuid", "text"]),
    help="How ids are written in a new folder: as Parquet's own type, or as text, which Spark wants.  [default: uuid]",
)
@refusals_option
@once_option
@with_router
def parquet(server: Server, files: Path, every: float, ids: str | None, refusals: bool, once: bool) -> None:
    """Write all transfers and changes of accounts to Parquet files below FOLDER, by ledger and day of booking.

    Files are whole, never change, and have each event once; move or delete them as you like. DuckDB reads
    'FOLDER/transfers/**/*.parquet', pandas FOLDER/transfers, and Spark where the folder began with --ids
    text. Amounts are minor units, of `ledger_code` with its `scale`; one of 39 digits, which no reader knows, is in
    `amount_text` alone. Accounts have the `name` and limits that they had when their file was written.
    """
    module = _module("parquet", "parquet")
    with stopped_by_sigterm(), client_of(server) as client:
        _carry(server, client, module.ParquetSink(files, every * 60, ids, client), 0, once=once, refusals=refusals)


@relay.command()
@address_argument("servers")
@click.option("--topic", default="posting-engine", show_default=True, help="The topic, which must be there.")
@click.option(
    "--order-by",
    type=click.Choice(["account", "reference"]),
    default="account",
    show_default=True,
    help="The key: events of the same account debited, or reference, share a partition, in each group's order.",
)
@click.option(
    "--properties",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A file of librdkafka's settings, NAME=VALUE, such as sasl.password.",
)
@subscription_option("kafka")
@choosing_option
@once_option
@with_router
def kafka(
    server: Server,
    servers: str,
    topic: str,
    order_by: str,
    properties: Path | None,
    subscription: str,
    chosen: Chosen,
    once: bool,
) -> None:
    """Send each event to the Kafka brokers at SERVERS (HOST:PORT,...), as a CloudEvent in JSON.

    Before it goes on after a failure the relay reads the topic's last messages, and leaves out what is there. Where it
    may not read, or one lands late, an event comes again: the `id` and `source` of its envelope tell repeats.
    """
    module = _module("kafka", "kafka")
    sink = module.KafkaSink(servers, topic, properties, by_reference=order_by == "reference")
    _follow(server, sink, subscription, chosen, once=once)


@relay.command()
@address_argument("servers")
@click.option(
    "--subject",
    default="posting-engine",
    show_default=True,
    help="Events go to SUBJECT.LEDGER.KIND, which a stream must take.",
)
@click.option(
    "--credentials", type=click.Path(dir_okay=False, path_type=Path), help="A file of NATS's, with a user's key."
)
@subscription_option("nats")
@choosing_option
@once_option
@with_router
def nats(
    server: Server,
    servers: str,
    subject: str,
    credentials: Path | None,
    subscription: str,
    chosen: Chosen,
    once: bool,
) -> None:
    """Send each event to JetStream of the NATS servers at SERVERS (nats://HOST:PORT,...), as a CloudEvent in JSON.

    A group's arrive in order, each once. A stream drops what comes again within its duplicate window, by default two
    minutes; for longer outages the relay reads its last messages before it goes on, and leaves out what is there.
    A work-queue or interest stream keeps none to read: there one may come twice after such an outage, with one id.
    """
    sink = _module("nats", "nats").NatsSink(servers, subject, credentials)
    _follow(server, sink, subscription, chosen, once=once)


def _follow(server: Server, sink: Sink, subscription: str | None, chosen: Chosen, *, once: bool) -> None:
    """Carry the events chosen into a sink; `subscription`: the name by which the engine keeps the place, if it does."""
    wanted = _wanted(server, chosen, subscription, once=once)
    try:
        require_there(server, chosen["accounts"])
    except EngineStopped as stopped:
        if stopped.code is not ExitCode.UNREACHABLE:
            raise
        # else the relay waits for the engine
    with stopped_by_sigterm(), client_of(server) as client:
        _carry(server, client, sink, chosen["begin"], once=once, **wanted)


def _wanted(server: Server, chosen: Chosen, subscription: str | None, *, once: bool) -> Wanted:
    """Return which events to ask for. Who names ledgers by code needs the engine for that, and waits for it, but with
    `once`. Raises `EngineStopped`."""
    is_told = False
    while True:
        try:
            return wanted_of(server, chosen, subscription)
        except EngineStopped as stopped:
            if once or stopped.code is not ExitCode.UNREACHABLE:
                raise
            if not is_told:
                say_on_stderr(f"{stopped}; waits")
            is_told = True
        sleep(PAUSE_S_MIN)


def _carry(server: Server, client: Client, sink: Sink, begin: Begin, *, once: bool, **wanted: Unpack[Wanted]) -> None:
    relay = Relay(
        client, partial(_cluster_of, server, sink, wanted.get("subscription")), sink, begin, say_on_stderr, **wanted
    )
    relay.run(once=once, patience_s=server.deadline_s)


def _cluster_of(server: Server, sink: Sink, subscription: str | None, begins_now: bool) -> str:
    """Return the id of the cluster; say so if another relay, to another target perhaps, had the subscription before, or
    if nobody had it, and the relay `begins_now`. Raises `EngineStopped`."""
    told = server.ask(server.admin.DescribeCluster, DescribeClusterRequest())
    if any(one.subscription == subscription for group in told.groups for one in group.subscriptions):
        sink.may_have_more = True
        words = f"goes on where the subscription {subscription} was left"
        say_on_stderr(f"{words}: for another target than then, name another --subscription")
    elif begins_now:
        say_on_stderr("no place is kept yet: begins with what happens from now on")
    return str(told.cluster_id)


def _receiver(module: Any, url: str, secret: Path) -> Any:
    words, is_new = module.secret_in(secret)
    receiver = module.Receiver(url, words)
    if is_new:
        say_on_stderr(f"made a secret in {secret}: the receiver checks signatures by it")
    return receiver


def _module(name: str, extra: str = "relay") -> Any:
    """Import a sink."""
    return import_extra(f"apps.relay.{name}", extra)
