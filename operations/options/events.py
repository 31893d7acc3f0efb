"""The event filter options that the `events` and `relay` commands share."""

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypedDict

import click

from operations.common.connection import Server
from operations.common.values import parse_time
from operations.options.common import ID, ParsedParamType
from operations.options.owners import event_owners_option
from postingengine import EventKind
from postingengine.events import places_of
from postingengine.following import TRANSFER_EVENT_KINDS, Wanted

NOW: Final = "now"
"""The value of `--from` that starts with new events."""

rebind_option = click.option(
    "--rebind",
    is_flag=True,
    help="Continue at a stored cursor although it belongs to another target or filter, such as after a change of "
    "address. The events before that cursor are not sent again.",
)


def _parse_start(text: str) -> str | int:
    """Parse a `--from` value, which is a time, `NOW` or a cursor printed by `--json`."""
    if text == NOW:
        return text
    with suppress(ValueError):
        places_of(text)
        return text
    try:
        return parse_time(text)
    except ValueError as error:
        raise ValueError(f"{error}, or a cursor from the output of `events --json`") from error


class EventFilterOptions(TypedDict):
    """The values of the event filter options, before ledger codes are resolved."""

    begin: str | int | None
    accounts: tuple[bytes, ...]
    owners: tuple[str, ...]
    ledgers: tuple[str, ...]
    kinds: tuple[str, ...]
    refusals: bool
    balances: bool
    entries: bool


def with_event_filter[Command: Callable[..., Any]](from_help: str) -> Callable[[Command], Command]:
    """Build a decorator that adds the event filter options to a command and passes their values as `chosen`.

    `from_help` is the help text of `--from`.
    """
    kinds = click.Choice([kind.name.lower().replace("_", "-") for kind in EventKind], case_sensitive=False)
    options = (
        click.option("--from", "begin", type=ParsedParamType("time|cursor", _parse_start), help=from_help),
        click.option(
            "--account",
            "accounts",
            type=ID,
            multiple=True,
            help="Include only events of this account. May be repeated.",
        ),
        event_owners_option,
        click.option(
            "--ledger",
            "ledgers",
            multiple=True,
            help="Include only events in the ledger with this code. May be repeated.",
        ),
        click.option(
            "--kind", "kinds", type=kinds, multiple=True, help="Include only events of this kind. May be repeated."
        ),
        click.option(
            "--entries", is_flag=True, help="Send each account's entries in order: every transfer once per side."
        ),
        click.option("--refusals", is_flag=True, help="Include refused requests."),
        click.option(
            "--balances",
            is_flag=True,
            help="Include both accounts' balances after each transfer. Too slow for bulk exports.",
        ),
    )

    def add_options(command: Any) -> Any:
        @functools.wraps(command)
        def chosen(*args: Any, **arguments: Any) -> Any:
            values = {name: arguments.pop(name) for name in EventFilterOptions.__annotations__}
            return command(*args, chosen=values, **arguments)

        for option in reversed(options):
            chosen = option(chosen)
        return chosen

    return add_options


def build_event_filter(server: Server, chosen: EventFilterOptions, subscription: str | None) -> Wanted:
    """Convert the event filter options to the arguments of the client's event stream.

    `subscription` names a cursor that the engine stores.
    """
    event_filter = Wanted(
        ledgers=[server.ledger(ledger).number for ledger in chosen["ledgers"]],
        kinds=[EventKind[kind.upper().replace("-", "_")] for kind in chosen["kinds"]],
        accounts=chosen["accounts"],
        owners=chosen["owners"],
        refusals=chosen["refusals"],
        balances=chosen["balances"],
        entries=chosen["entries"],
    )
    if chosen["entries"] and (chosen["refusals"] or not TRANSFER_EVENT_KINDS.issuperset(event_filter["kinds"])):
        raise click.UsageError("refusals and changes of accounts or settings have no entries: omit --entries")
    if subscription is not None:
        event_filter["subscription"] = subscription
    return event_filter
