"""The `events` and `subscriptions` commands, which read the event stream and manage its stored cursors."""

import itertools
import json
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, nullcontext
from typing import Final

import click

from cli.ledger.annotations import format_change
from engine.core.format_pin import is_pin
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_json_for_terminal
from operations.common import subscription_status
from operations.common.account_display import limit_option_name
from operations.common.account_names import IDS_PER_CALL_MAX, read_names
from operations.common.account_reads import require_accounts_exist
from operations.common.cluster_reader import ClusterReader, build_cluster_reader
from operations.common.connection import (
    Server,
    limit_entries,
    mark_last_entry,
    require_complete,
    unreachable_group_json,
    warn_truncated,
)
from operations.common.cursor_binding import CursorBinding
from operations.common.envelope import (
    get_annotation_fields,
    get_changed_controls,
    get_changed_limits,
    get_entry_fields,
    get_event_balances,
    list_event_flags,
)
from operations.common.event_stream import (
    ACCOUNT_EVENT_KINDS,
    ANNOTATION_EVENT_KINDS,
    describe_missing_subscription,
    events_until_now,
    forget_subscription,
    translate_stream_faults,
)
from operations.common.output import (
    add_large_number_strings,
    add_optional_columns,
    json_option,
    print_json,
    print_line,
    print_table,
)
from operations.common.signals import stop_on_sigterm
from operations.common.transfer_display import list_overrides
from operations.common.values import format_amount, format_requested_amount, format_timestamp, id_text
from operations.options.common import with_cluster, with_server
from operations.options.events import NOW, EventFilterOptions, build_event_filter, rebind_option, with_event_filter
from operations.options.texts import format_metadata
from postingengine import AccountFlag, Client, Event, EventKind, Fault
from postingengine.common.account_settings import CONTROL_AMOUNTS
from postingengine.common.ids import NO_ID
from postingengine.following import Begin, Wanted
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, DescribeClusterResponse, SubscriptionPlace

LIMIT_DEFAULT: Final = 1000


@click.command()
@click.option(
    "--follow", is_flag=True, help="Keep printing new events until Ctrl-C. Starts now unless --from is given."
)
@with_event_filter("Start at this date or time (UTC), or after this cursor.")
@click.option(
    "--limit",
    type=click.IntRange(1),
    help="Maximum number of events to show.  [default: 1000, or no limit with --follow]",
)
@click.option(
    "--code",
    "codes",
    type=click.IntRange(0, 0xFFFF),
    multiple=True,
    help="Include only events with this code. May be repeated.",
)
@click.option(
    "--subscription",
    help="With --follow, resume from the cursor stored under this name. Only one consumer at a time receives events.",
)
@rebind_option
@click.option(
    "--forget",
    metavar="NAME",
    help="Delete this subscription and show no events. Its next consumer may miss or repeat events.",
)
@json_option
@with_server
def events(
    server: Server,
    follow: bool,
    chosen: EventFilterOptions,
    limit: int | None,
    codes: tuple[int, ...],
    as_json: bool,
    subscription: str | None,
    rebind: bool,
    forget: str | None,
) -> None:
    """Show past events or follow new ones.

    Without --follow, events are sorted by time and start with the first. With --follow, they appear as each group
    delivers them. Each transfer appears once, or once per side with --entries.

    A reversal shows the accounts of the original transfer, although its money moves in the opposite direction. With
    --json, each event is one line and includes the cursor from which to resume after it.

    Example: `posting-engine events --follow --account name:alice`
    """
    if forget is not None:
        missing_message = describe_missing_subscription(server, forget)
        in_use_message = forget_subscription(server, forget)  # An unavailable group may still have the subscription.
        if in_use_message or missing_message:
            print_line(in_use_message or f"Nothing is forgotten: {missing_message}.")
        return
    if subscription is not None and not follow:
        raise click.UsageError("--subscription requires --follow")
    if rebind and subscription is None:
        raise click.UsageError("--rebind requires --subscription")
    event_filter = build_event_filter(server, chosen, subscription)
    event_filter["codes"] = codes
    require_accounts_exist(server, chosen["accounts"])
    begin = 0 if chosen["begin"] is None and not follow else None if chosen["begin"] == NOW else chosen["begin"]
    cluster = build_cluster_reader(server) if follow else build_cluster_reader(server).wait_for_slow_groups()
    unreachable_groups, names = cluster.unknown_groups, None if as_json else _AccountNameCache(server)
    for unreachable in unreachable_groups if follow else ():
        click.echo(f"some events are not shown: {unreachable.fault.message}", err=True)
    with (
        stop_on_sigterm() if follow else nullcontext(),
        translate_stream_faults(server),
        server.build_client() as client,
        closing(
            _follow_events(client, begin, event_filter, limit, names, rebinds=rebind)
            if follow
            else events_until_now(client, cluster, begin, event_filter, unreachable_groups)
        ) as stream,
    ):
        for event, more_follow in _limit_events(stream, limit, names, follow=follow):
            if names is None:
                (entry,) = add_large_number_strings(mark_last_entry([_event_to_json(event)], more_follow=more_follow))
                click.echo(escape_json_for_terminal(json.dumps(entry, ensure_ascii=False)))
            else:
                print_line(_format_event(server, event, names))
            if more_follow:
                warn_truncated(limit or LIMIT_DEFAULT)
                break
    require_complete(unreachable_groups)


class _AccountNameCache(dict[bytes, str]):
    """Maps account ids to current names for the next batch of events to print."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def load(self, events: Iterable[Event]) -> None:
        """Replace the cached names with those of the accounts in `events`, using one bulk lookup."""
        self.clear()
        ids = (id for event in events for id in _get_account_ids(event) if id != NO_ID)
        self.update(read_names(ids, self._server.read_account_names))


def _get_account_ids(event: Event) -> tuple[bytes, ...]:
    return (event.account,) if event.kind in ACCOUNT_EVENT_KINDS else (event.debit, event.credit)


def _follow_events(
    client: Client,
    begin: Begin,
    event_filter: Wanted,
    limit: int | None,
    names: _AccountNameCache | None,
    *,
    rebinds: bool,
) -> Generator[Event]:
    """Yield live events, up to `limit`.

    Mark each event as processed after the caller has printed it, including the final event.
    """
    numbers = itertools.count(1)
    if "subscription" in event_filter:
        binding = CursorBinding.resolve(client, "events", event_filter, rebinds=rebinds)
        event_filter = event_filter | binding.subscription_options
    with closing(client.event_batches(begin, **event_filter)) as batches:
        for batch in batches:
            if names is not None:
                names.load(batch)
            for event in batch:
                yield event
                if batch.worked_on is not None:
                    batch.worked_on(event)
                if next(numbers) == limit:
                    return


def _limit_events(
    stream: Iterator[Event], limit: int | None, names: _AccountNameCache | None, *, follow: bool
) -> Iterator[tuple[Event, bool]]:
    """Yield (event, flag) pairs. The flag is true if `limit` cuts off the events after this event.

    With `follow` the flag is always false, because looking ahead would delay each event until the next one arrives.
    """
    if follow:
        yield from ((event, False) for event in stream)
        return
    limited_events, is_full = limit_entries(limit or LIMIT_DEFAULT, stream), True
    while is_full:
        batch, failure = list[tuple[Event, bool]](), None
        try:
            batch.extend(itertools.islice(limited_events, IDS_PER_CALL_MAX))
        except (Fault, EngineStopped) as error:  # Print the events received so far before raising.
            failure = error
        if names is not None:
            names.load(event for event, _ in batch)
        yield from batch
        if failure is not None:
            raise failure
        is_full = len(batch) == IDS_PER_CALL_MAX


def _format_event(server: Server, event: Event, names: Mapping[bytes, str] | None = None) -> str:
    """Format an event as one line of text."""
    fields = [format_timestamp(event.timestamp), event.kind.name]
    if event.kind is EventKind.SETTINGS:
        return " ".join([*fields, f"of group {event.group}: {event.description or 'changed'}"])
    server.refresh_expired_ledgers()
    if event.ledger not in server.ledgers:  # The ledger was added after the ledgers were cached.
        server.forget_ledgers()
    if event.kind in ACCOUNT_EVENT_KINDS:
        fields += [id_text(event.account), _format_account_status(server, event)]
        fields += [f"by {event.asked_by}"] if event.asked_by else []
    elif event.kind in ANNOTATION_EVENT_KINDS:
        fields.append(f"transfer {id_text(event.followed)}")
        fields += [] if event.annotation is None else [format_change(event.annotation)]
        fields += [f"by {event.asked_by}"] if event.asked_by else []
    else:
        amount = format_requested_amount(event.amount, server.scale(event.ledger))
        fields += [amount, server.code(event.ledger), f"{id_text(event.debit)} -> {id_text(event.credit)}"]
        fields.append(f"id {id_text(event.id)}")
        if (entry := event.entry) is not None:
            fields.append(f"entry {entry.sequence}: {entry.side.name.lower()} of {id_text(entry.account)}")
        balances = [
            format_amount(balance, server.scale(event.ledger)) for balance in get_event_balances(event).values()
        ]
        fields += [f"balances {' and '.join(balances)}"] if balances else []
    if names and not names.keys().isdisjoint(_get_account_ids(event)):  # Names come after the ids, which scripts parse.
        fields.append(f"({' -> '.join(names.get(id) or id_text(id) for id in _get_account_ids(event))})")
    fields += [text for text in (event.reference.text, event.description, format_metadata(event.metadata)) if text]
    if event.kind not in ACCOUNT_EVENT_KINDS and event.redacted:
        fields.append("(redacted)")
    if event.kind not in ACCOUNT_EVENT_KINDS and (overrides := list_overrides(event.flags)):
        fields.append(f"[{' and '.join(overrides)}{f' by {event.asked_by}' if event.asked_by else ''}]")
    if not event.posted:
        fields.append(event.outcome.name)
    return " ".join(fields)


def _format_account_status(server: Server, event: Event) -> str:
    """Describe an account's status and limits after an account event, including settings that did not change."""
    flags = AccountFlag(event.flags)
    statuses = [flag.name.lower() for flag in (AccountFlag.FROZEN, AccountFlag.CLOSED) if flag in flags and flag.name]
    scale = server.scale(event.ledger)
    limits = [f"overdraft limit {format_amount(event.amount, scale)} {server.code(event.ledger)}"]
    if event.kind is EventKind.CREATE_ACCOUNT:  # An update already lists its limits in its description.
        limits += [
            f"{limit_option_name(side.removesuffix('_limits'), name)} {format_amount(maximum, scale)}"
            for side, side_limits in get_changed_limits(event).items()
            for name, maximum in side_limits.items()
            if maximum is not None
        ]
    for name, value in get_changed_controls(event).items():
        limits.append(_format_control(name, value, scale))
    return ", ".join([" and ".join(statuses) or "open", *limits, *[f"owner {event.owner}"] * bool(event.owner)])


def _format_control(name: str, value: object, scale: int) -> str:
    """Describe a control that an account event changes. `name` is its key in the JSON output."""
    if name.endswith("_block"):
        return f"{name.removesuffix('_block')}s " + ("unblocked" if value is None else f"blocked ({value})")
    for setting in CONTROL_AMOUNTS:
        if name == setting.name:
            return f"{setting.option} {format_amount(value, scale) if isinstance(value, int) else 'none'}"
    return name if value is True else str(value).lower().replace("_", "-")


def _event_to_json(event: Event) -> dict[str, object]:
    return {
        "kind": event.kind.name,
        "id": id_text(event.id),
        "debit_account": _format_optional_id(event.debit),
        "credit_account": _format_optional_id(event.credit),
        "amount": event.amount,
        "requested": event.requested,
        "ledger": event.ledger,
        "code": event.code,
        "outcome": event.outcome.name,
        "reference": event.reference.hex() if event.reference != NO_ID else "",
        "reference_text": event.reference.text,
        "description": event.description,
        "metadata": dict(event.metadata),
        **({"replaces_metadata": True} if event.replaces_metadata else {}),
        **({} if event.new_description is None else {"new_description": event.new_description}),
        "followed": _format_optional_id(event.followed),
        "timestamp": format_timestamp(event.timestamp),
        "effective_at": format_timestamp(event.effective_at),
        "asked_by": event.asked_by,
        "flags": event.flags,
        "flag_names": list_event_flags(event),
        "leg": event.leg,
        "group": event.group,
        "position": event.position,
        "event_id": event.event_id,
        "cursor": event.cursor,
        **({"redacted": True} if event.redacted else {}),
        **({"owner": event.owner} if event.owner else {}),
        **get_entry_fields(event),
        **get_annotation_fields(event),
        **get_event_balances(event),
        **get_changed_limits(event),
        **get_changed_controls(event),
    }


def _format_optional_id(value: bytes) -> str:
    return "" if value == NO_ID else id_text(value)


COLUMNS = ("subscription", "group", "events behind", "worked on until")


@click.group()
def subscriptions() -> None:
    """List or delete named event subscriptions."""


@subscriptions.command("list")
@json_option
@with_cluster
def list_subscriptions(cluster: ClusterReader, as_json: bool) -> None:
    """List subscriptions and how far each one lags.

    The lag is counted in journal positions, per group. Exits with INCOMPLETE if a group has no leader that responds.

    A caller that may not read all accounts sees only its own subscriptions. Other callers see those with a suffix such
    as ~1f0c9a52d7e3b846, which is part of the name for `subscriptions forget`.
    """
    description = cluster.description
    if any(group.omits_subscriptions for group in description.groups):
        description = cluster.call("DescribeCluster", DescribeClusterRequest(private_suffix=""))
    cursors, statuses = _list_cursors(description), subscription_status.list_subscriptions(description)
    if as_json:
        missing_groups = [unreachable_group_json(unreachable) for unreachable in cluster.undescribed_groups]
        consumers = [_consumer_to_json(status) for status in statuses]
        entries = [_cursor_to_json(*entry) for entry in cursors]
        print_json({"subscriptions": entries, "consumers": consumers, "missing": missing_groups})
    elif cursors:
        rows = [
            (cursor.subscription, str(group), str(cursor.behind), _format_cursor_time(cursor) or "the beginning")
            for group, cursor in cursors
        ]
        callers = [cursor.caller for _, cursor in cursors]
        print_table(*add_optional_columns(COLUMNS, rows, {"caller": callers}), numbers=COLUMNS[1:3])
    else:
        print_line("There is no named subscription.")
    for problem in () if as_json else (problem for status in statuses for problem in status.list_problems()):
        print_line(f"note: {problem}")
    require_complete(cluster.undescribed_groups)


@subscriptions.command()
@click.argument("name")
@with_server
def forget(server: Server, name: str) -> None:
    """Delete a subscription and its cursor.

    The next consumer that uses NAME starts without a cursor, so it may miss or repeat events.
    """
    missing_message = describe_missing_subscription(server, name)
    if missing_message:
        raise EngineStopped(ExitCode.REFUSED, missing_message)
    print_line(forget_subscription(server, name) or f"Subscription {name} is forgotten.")


def _list_cursors(description: DescribeClusterResponse) -> list[tuple[int, SubscriptionPlace]]:
    """Return (group, cursor) for each subscription in each group, sorted by subscription name and group."""
    cursors = [
        (group.group, cursor) for group in description.groups for cursor in group.subscriptions if not is_pin(cursor)
    ]
    return sorted(cursors, key=lambda entry: (entry[1].subscription, entry[0]))


def _format_cursor_time(cursor: SubscriptionPlace) -> str:
    return format_timestamp(cursor.time) if cursor.time else ""


def _consumer_to_json(status: subscription_status.SubscriptionStatus) -> dict[str, object]:
    return {
        "subscription": status.name,
        "connected": status.is_connected,
        "waiting_ms": status.waiting_ms,
        "problem": status.consumer.problem or None,
        "dead_letters": status.dead_letters,
    }


def _cursor_to_json(group: int, cursor: SubscriptionPlace) -> dict[str, object]:
    return {
        "subscription": cursor.subscription,
        "group": group,
        "position": cursor.position,
        "behind": cursor.behind,
        "worked_on_until": _format_cursor_time(cursor) or None,
        **({"caller": cursor.caller} if cursor.caller else {}),
    }
