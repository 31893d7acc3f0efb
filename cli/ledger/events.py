"""The `events` and `subscriptions` commands, which read the event stream and manage its stored cursors."""

import itertools
import json
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Final

import click

from apps.common.account_display import limit_name
from apps.common.account_names import IDS_PER_CALL_MAX, names_of
from apps.common.cluster_reader import ClusterReader, reader_of
from apps.common.connection import Server, marked, missing_json, require_complete, say_more, up_to
from apps.common.event_stream import (
    ACCOUNTS,
    client_of,
    events_until_now,
    explained,
    forget_subscription,
    missing_subscription,
)
from apps.common.output import json_option, print_json, print_table, say, with_texts
from apps.common.values import amount_or_all, amount_text, id_text, time_text
from apps.relay.envelope import balances_of, limits_named
from cli.ledger.accounts import require_there
from cli.ledger.event_options import Chosen, choosing, wanted_of
from cli.options import with_cluster, with_server
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import plain_json
from postingengine import AccountFlag, Client, Event, EventKind, Fault
from postingengine.following import Begin, Wanted
from postingengine.ids import NO_ID
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, SubscriptionPlace

LIMIT_DEFAULT: Final = 1000


@click.command()
@click.option(
    "--follow", is_flag=True, help="Keep printing new events until Ctrl-C. Starts now unless --from is given."
)
@choosing("Start at this date or time (UTC), or after this cursor.")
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
    chosen: Chosen,
    limit: int | None,
    codes: tuple[int, ...],
    as_json: bool,
    subscription: str | None,
    forget: str | None,
) -> None:
    """Show past events or follow new ones.

    Without --follow, events are sorted by time and start with the first. With --follow, they appear as each group
    delivers them. Each transfer appears once.

    A reversal shows the accounts of the original transfer, although its money moves in the opposite direction. With
    --json, each event is one line and includes the cursor from which to resume after it.

    Example: `posting-engine events --follow --account name:alice`
    """
    if forget is not None:
        missing = missing_subscription(server, forget)
        in_use_message = forget_subscription(server, forget)  # An unavailable group may still have the subscription.
        if in_use_message or missing:
            say(in_use_message or f"Nothing is forgotten: {missing}.")
        return
    if subscription is not None and not follow:
        raise click.UsageError("--subscription requires --follow")
    event_filter = wanted_of(server, chosen, subscription)
    event_filter["codes"] = codes
    require_there(server, chosen["accounts"])
    begin = 0 if chosen["begin"] is None and not follow else chosen["begin"]
    cluster = reader_of(server) if follow else reader_of(server).wait_for_late()
    unreachable_groups, names = cluster.elsewhere, None if as_json else _Names(server)
    for unreachable in unreachable_groups if follow else ():
        click.echo(f"some events are not shown: {unreachable.fault.message}", err=True)
    with (
        explained(server),
        client_of(server) as client,
        closing(
            _followed(client, begin, event_filter, limit, names)
            if follow
            else events_until_now(client, cluster, begin, event_filter, unreachable_groups)
        ) as stream,
    ):
        for event, more_follow in _limited(stream, limit, names, follow=follow):
            if names is None:
                line = json.dumps(*with_texts(marked([_json(event)], more_follow=more_follow)), ensure_ascii=False)
                click.echo(plain_json(line))
            else:
                say(_line(server, event, names))
            if more_follow:
                say_more(limit or LIMIT_DEFAULT)
                break
    require_complete(unreachable_groups)


class _Names(dict[bytes, str]):
    """Maps account ids to current names for the next batch of events to print."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def read(self, events: Iterable[Event]) -> None:
        """Replace the cached names with those of the accounts in `events`, using one bulk lookup."""
        self.clear()
        self.update(names_of((id for event in events for id in _accounts(event) if id != NO_ID), self._server.names))


def _accounts(event: Event) -> tuple[bytes, ...]:
    return (event.account,) if event.kind in ACCOUNTS else (event.debit, event.credit)


def _followed(
    client: Client, begin: Begin, wanted: Wanted, limit: int | None, names: _Names | None
) -> Generator[Event, None, None]:
    """Yield live events, and acknowledge each one after it has been printed, including the last one before `limit`."""
    numbers = itertools.count(1)
    with closing(client.event_batches(begin, **wanted)) as batches:
        for batch in batches:
            if names is not None:
                names.read(batch)
            for event in batch:
                yield event
                if batch.worked_on is not None:
                    batch.worked_on(event)
                if next(numbers) == limit:
                    return


def _limited(
    told: Iterator[Event], limit: int | None, names: _Names | None, *, follow: bool
) -> Iterator[tuple[Event, bool]]:
    """Yield each event with a flag that is true if the limit hides later events.

    With `follow` the flag is always false, because looking ahead would delay each event until the next one arrives.
    """
    if follow:
        yield from ((event, False) for event in told)
        return
    limited, is_full = up_to(limit or LIMIT_DEFAULT, told), True
    while is_full:
        batch, failure = list[tuple[Event, bool]](), None
        try:
            batch.extend(itertools.islice(limited, IDS_PER_CALL_MAX))
        except (Fault, EngineStopped) as error:  # Print the events received so far before raising.
            failure = error
        if names is not None:
            names.read(event for event, _ in batch)
        yield from batch
        if failure is not None:
            raise failure
        is_full = len(batch) == IDS_PER_CALL_MAX


def _line(server: Server, event: Event, names: Mapping[bytes, str] | None = None) -> str:
    """Format an event as one line of text."""
    parts = [time_text(event.timestamp), event.kind.name]
    if event.kind is EventKind.SETTINGS:
        return " ".join([*parts, f"of group {event.group}: {event.description or 'changed'}"])
    if event.ledger not in server.ledgers:  # The ledger was added after the ledgers were cached.
        server.forget_ledgers()
    if event.kind in ACCOUNTS:
        parts += [id_text(event.account), _standing(server, event)]
        parts += [f"by {event.asked_by}"] if event.asked_by else []
    else:
        amount = amount_or_all(event.amount, server.scale(event.ledger))
        parts += [amount, server.code(event.ledger), f"{id_text(event.debit)} -> {id_text(event.credit)}"]
        parts.append(f"id {id_text(event.id)}")
        balances = [amount_text(balance, server.scale(event.ledger)) for balance in balances_of(event).values()]
        parts += [f"balances {' and '.join(balances)}"] if balances else []
    if names and not names.keys().isdisjoint(_accounts(event)):  # Names come after the ids, which scripts parse.
        parts.append(f"({' -> '.join(names.get(id) or id_text(id) for id in _accounts(event))})")
    parts += [text for text in (event.reference.text, event.description) if text]
    if not event.posted:
        parts.append(event.outcome.name)
    return " ".join(parts)


def _standing(server: Server, event: Event) -> str:
    """Describe an account's status and limits after an account event, including settings that did not change."""
    flags = AccountFlag(event.flags)
    statuses = [flag.name.lower() for flag in (AccountFlag.FROZEN, AccountFlag.CLOSED) if flag in flags and flag.name]
    scale = server.scale(event.ledger)
    limits = [f"overdraft limit {amount_text(event.amount, scale)} {server.code(event.ledger)}"]
    if event.kind is EventKind.CREATE_ACCOUNT:  # An update already lists its limits in its description.
        limits += [
            f"{limit_name(side.removesuffix('_limits'), name)} {amount_text(maximum, scale)}"
            for side, side_limits in limits_named(event).items()
            for name, maximum in side_limits.items()
            if maximum is not None
        ]
    return ", ".join([" and ".join(statuses) or "open", *limits])


def _json(event: Event) -> dict[str, object]:
    return {
        "kind": event.kind.name,
        "id": id_text(event.id),
        "debit_account": _id(event.debit),
        "credit_account": _id(event.credit),
        "amount": event.amount,
        "requested": event.requested,
        "ledger": event.ledger,
        "code": event.code,
        "outcome": event.outcome.name,
        "reference": event.reference.hex() if event.reference != NO_ID else "",
        "reference_text": event.reference.text,
        "description": event.description,
        "followed": _id(event.followed),
        "timestamp": time_text(event.timestamp),
        "effective_at": time_text(event.effective_at),
        "asked_by": event.asked_by,
        "flags": event.flags,
        "leg": event.leg,
        "group": event.group,
        "position": event.position,
        "cursor": event.cursor,
        **balances_of(event),
        **limits_named(event),
    }


def _id(value: bytes) -> str:
    return "" if value == NO_ID else id_text(value)


COLUMNS = ("subscription", "group", "events behind", "worked on until")


@click.group()
def subscriptions() -> None:
    """List or delete named event subscriptions."""


@subscriptions.command("list")
@json_option
@with_cluster
def list_them(cluster: ClusterReader, as_json: bool) -> None:
    """List subscriptions and how far each one lags.

    The lag is counted in journal positions, per group. Exits with INCOMPLETE if a group has no leader that responds.
    """
    description = cluster.description
    cursors = _places(description)
    if as_json:
        missing = [missing_json(unreachable) for unreachable in cluster.lacking]
        print_json({"subscriptions": [_subscriptions_json(*entry) for entry in cursors], "missing": missing})
    elif cursors:
        rows = [
            (cursor.subscription, str(group), str(cursor.behind), _until(cursor) or "the beginning")
            for group, cursor in cursors
        ]
        print_table(COLUMNS, rows, numbers=COLUMNS[1:3])
    else:
        say("There is no named subscription.")
    require_complete(cluster.lacking)


@subscriptions.command()
@click.argument("name")
@with_server
def forget(server: Server, name: str) -> None:
    """Delete a subscription and its cursor.

    The next consumer that uses NAME starts without a cursor, so it may miss or repeat events.
    """
    missing = missing_subscription(server, name)
    if missing:
        raise EngineStopped(ExitCode.REFUSED, missing)
    say(forget_subscription(server, name) or f"Subscription {name} is forgotten.")


def _places(answer: DescribeClusterResponse) -> list[tuple[int, SubscriptionPlace]]:
    """Return (group, cursor) for each subscription in each group, sorted by subscription name and group."""
    cursors = [(group.group, cursor) for group in answer.groups for cursor in group.subscriptions]
    return sorted(cursors, key=lambda entry: (entry[1].subscription, entry[0]))


def _until(one: SubscriptionPlace) -> str:
    return time_text(one.time) if one.time else ""


def _subscriptions_json(group: int, one: SubscriptionPlace) -> dict[str, object]:
    return {
        "subscription": one.subscription,
        "group": group,
        "position": one.position,
        "behind": one.behind,
        "worked_on_until": _until(one) or None,
    }
