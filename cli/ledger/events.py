"""`posting-engine events`: what happened, and what happens."""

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
@click.option("--follow", is_flag=True, help="Go on as things happen, until Ctrl-C; without --from, from now on.")
@choosing("Begin at a date or time, UTC, or behind a cursor.")
@click.option("--limit", type=click.IntRange(1), help="Events at most.  [default: 1000, with --follow no limit]")
@click.option("--code", "codes", type=click.IntRange(0, 0xFFFF), multiple=True, help="Only of this code.")
@click.option("--subscription", help="With --follow: go on where this name was left; one instance at a time is told.")
@click.option("--forget", metavar="NAME", help="End a subscription for good, and show nothing.")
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
    """Show what happened, from the first event on and by time, or what happens, as each group tells it; each transfer
    once.

    A reversal has the accounts of the transfer that it reverses: its money goes back. With --json each event is a line,
    with the cursor that goes on behind it.
    """
    if forget is not None:
        missing = missing_subscription(server, forget)
        followed = forget_subscription(server, forget)  # some groups may be away, and have it
        if followed or missing:
            say(followed or f"Nothing is forgotten: {missing}.")
        return
    if subscription is not None and not follow:
        raise click.UsageError("--subscription goes with --follow")
    asked = wanted_of(server, chosen, subscription)
    asked["codes"] = codes
    require_there(server, chosen["accounts"])
    begin = 0 if chosen["begin"] is None and not follow else chosen["begin"]
    cluster = reader_of(server) if follow else reader_of(server).wait_for_late()
    away, names = cluster.elsewhere, None if as_json else _Names(server)
    for one in away if follow else ():
        click.echo(f"some events are not told: {one.fault.message}", err=True)
    with (
        explained(server),
        client_of(server) as client,
        closing(
            _followed(client, begin, asked, limit, names)
            if follow
            else events_until_now(client, cluster, begin, asked, away)
        ) as told,
    ):
        for event, more_follow in _limited(told, limit, names, follow=follow):
            if names is None:
                line = json.dumps(*with_texts(marked([_json(event)], more_follow=more_follow)), ensure_ascii=False)
                click.echo(plain_json(line))
            else:
                say(_line(server, event, names))
            if more_follow:
                say_more(limit or LIMIT_DEFAULT)
                break
    require_complete(away)


class _Names(dict[bytes, str]):
    """What the accounts of the events that are shown next are called now."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def read(self, events: Iterable[Event]) -> None:
        """Ask for all at once, in place of those before."""
        self.clear()
        self.update(names_of((id for one in events for id in _accounts(one) if id != NO_ID), self._server.names))


def _accounts(event: Event) -> tuple[bytes, ...]:
    return (event.account,) if event.kind in ACCOUNTS else (event.debit, event.credit)


def _followed(
    client: Client, begin: Begin, wanted: Wanted, limit: int | None, names: _Names | None
) -> Generator[Event, None, None]:
    """Yield events as they happen. Each is worked on once it was shown: the last one, too, behind which no other is
    asked for."""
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
    """Yield events, each with whether more follow that are not shown: who follows is not kept waiting for the next."""
    if follow:
        yield from ((event, False) for event in told)
        return
    found, is_full = up_to(limit or LIMIT_DEFAULT, told), True
    while is_full:
        part, failure = list[tuple[Event, bool]](), None
        try:
            part.extend(itertools.islice(found, IDS_PER_CALL_MAX))
        except (Fault, EngineStopped) as error:  # what was told before it is shown first
            failure = error
        if names is not None:
            names.read(event for event, _ in part)
        yield from part
        if failure is not None:
            raise failure
        is_full = len(part) == IDS_PER_CALL_MAX


def _line(server: Server, event: Event, names: Mapping[bytes, str] | None = None) -> str:
    """Write an event for people."""
    words = [time_text(event.timestamp), event.kind.name]
    if event.kind is EventKind.SETTINGS:
        return " ".join([*words, f"of group {event.group}: {event.description or 'changed'}"])
    if event.ledger not in server.ledgers:  # it was added since they were read
        server.forget_ledgers()
    if event.kind in ACCOUNTS:
        words += [id_text(event.account), _standing(server, event)]
        words += [f"by {event.asked_by}"] if event.asked_by else []
    else:
        amount = amount_or_all(event.amount, server.scale(event.ledger))
        words += [amount, server.code(event.ledger), f"{id_text(event.debit)} -> {id_text(event.credit)}"]
        words.append(f"id {id_text(event.id)}")
        held = [amount_text(one, server.scale(event.ledger)) for one in balances_of(event).values()]
        words += [f"balances {' and '.join(held)}"] if held else []
    if names and not names.keys().isdisjoint(_accounts(event)):  # behind the ids, which scripts look for
        words.append(f"({' -> '.join(names.get(id) or id_text(id) for id in _accounts(event))})")
    words += [one for one in (event.reference.text, event.description) if one]
    if not event.posted:
        words.append(event.outcome.name)
    return " ".join(words)


def _standing(server: Server, event: Event) -> str:
    """Say what an account's own event made of it: what an update leaves as it was is told too."""
    flags = AccountFlag(event.flags)
    marks = [one.name.lower() for one in (AccountFlag.FROZEN, AccountFlag.CLOSED) if one in flags and one.name]
    scale = server.scale(event.ledger)
    limits = [f"overdraft limit {amount_text(event.amount, scale)} {server.code(event.ledger)}"]
    if event.kind is EventKind.CREATE_ACCOUNT:  # an update has them as its description
        limits += [
            f"{limit_name(side.removesuffix('_limits'), name)} {amount_text(most, scale)}"
            for side, named in limits_named(event).items()
            for name, most in named.items()
            if most is not None
        ]
    return ", ".join([" and ".join(marks) or "open", *limits])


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


# `posting-engine subscriptions`: who follows the events by a name that the engine keeps, and how far it is.

COLUMNS = ("subscription", "group", "events behind", "worked on until")


@click.group()
def subscriptions() -> None:
    """See how far named subscriptions are, or end one."""


@subscriptions.command("list")
@json_option
@with_cluster
def list_them(cluster: ClusterReader, as_json: bool) -> None:
    """List the named subscriptions, and how many journal positions each one is behind in each group.

    Ends with INCOMPLETE where a group has no leader that answers.
    """
    answer = cluster.description
    places = _places(answer)
    if as_json:
        missing = [missing_json(one) for one in cluster.lacking]
        print_json({"subscriptions": [_subscriptions_json(*one) for one in places], "missing": missing})
    elif places:
        rows = [
            (one.subscription, str(group), str(one.behind), _until(one) or "the beginning") for group, one in places
        ]
        print_table(COLUMNS, rows, numbers=COLUMNS[1:3])
    else:
        say("There is no named subscription.")
    require_complete(cluster.lacking)


@subscriptions.command()
@click.argument("name")
@with_server
def forget(server: Server, name: str) -> None:
    """End a subscription for good: whoever follows under NAME next begins anew."""
    missing = missing_subscription(server, name)
    if missing:
        raise EngineStopped(ExitCode.REFUSED, missing)
    say(forget_subscription(server, name) or f"Subscription {name} is forgotten.")


def _places(answer: DescribeClusterResponse) -> list[tuple[int, SubscriptionPlace]]:
    """Return each subscription's place in each group, by name."""
    found = [(group.group, one) for group in answer.groups for one in group.subscriptions]
    return sorted(found, key=lambda each: (each[1].subscription, each[0]))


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
