"""The command-line options that name the owners of accounts."""

from typing import Final

import click

from engine.core.roles import check_owner


class _OwnerType(click.ParamType[str]):
    name = "owner"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if problem := check_owner(value):
            self.fail(problem, param, ctx)
        return value


OWNER: Final = _OwnerType()
owners_option = click.option(
    "--owner", "owners", type=OWNER, multiple=True, help="Only the accounts of this owner. May be repeated."
)
event_owners_option = click.option(
    "--owner",
    "owners",
    type=OWNER,
    multiple=True,
    help="Include only events of this owner's accounts. May be repeated. A tenant gets its own by default.",
)
