"""What commands that follow events share: the options that choose events, and the client that is told of them."""

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypedDict

import click

from apps.common.connection import Server
from apps.common.values import parse_time
from cli.options import ID, Command, Parsed
from postingengine import EventKind
from postingengine.events import places_of
from postingengine.following import Wanted

# Events of several groups as one list: by time, and the same whenever it is asked for.


def _begin(text: str) -> str | int:
    """Read a time, or a cursor as `--json` shows it."""
    with suppress(ValueError):
        places_of(text)
        return text
    try:
        return parse_time(text)
    except ValueError as error:
        raise ValueError(f"{error}, or a cursor that --json showed") from error


class Chosen(TypedDict):
    """The options that choose events, as they were given."""

    begin: str | int | None
    accounts: tuple[bytes, ...]
    ledgers: tuple[str, ...]
    kinds: tuple[str, ...]
    refusals: bool
    balances: bool


def choosing(begin: str) -> Callable[[Command], Command]:
    """Give a command the options that choose events, as its `chosen`; `begin`: what its help says of --from."""
    kinds = click.Choice([one.name.lower().replace("_", "-") for one in EventKind], case_sensitive=False)
    options = (
        click.option("--from", "begin", type=Parsed("time|cursor", _begin), help=begin),
        click.option("--account", "accounts", type=ID, multiple=True, help="Only of this account; repeat it for more."),
        click.option("--ledger", "ledgers", multiple=True, help="Only of this ledger, by code; repeat it for more."),
        click.option("--kind", "kinds", type=kinds, multiple=True, help="Only of this kind; repeat it for more."),
        click.option("--refusals", is_flag=True, help="Tell refusals too."),
        click.option(
            "--balances", is_flag=True, help="Tell what both accounts held after each transfer; not for bulk."
        ),
    )

    def given_to(command: Any) -> Any:
        @functools.wraps(command)
        def chosen(*args: Any, **arguments: Any) -> Any:
            given = {name: arguments.pop(name) for name in Chosen.__annotations__}
            return command(*args, chosen=given, **arguments)

        for option in reversed(options):
            chosen = option(chosen)
        return chosen

    return given_to


def wanted_of(server: Server, chosen: Chosen, subscription: str | None) -> Wanted:
    """Return what a client asks for; `subscription`: the name by which the engine keeps the place, if it does."""
    wanted = Wanted(
        ledgers=[server.ledger(one).number for one in chosen["ledgers"]],
        kinds=[EventKind[one.upper().replace("-", "_")] for one in chosen["kinds"]],
        accounts=chosen["accounts"],
        refusals=chosen["refusals"],
        balances=chosen["balances"],
    )
    if subscription is not None:
        wanted["subscription"] = subscription
    return wanted
