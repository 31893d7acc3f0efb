"""The option `--code` for account codes, which takes the account numbers of the chart of accounts."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from operations.common.chart import ChartOfAccounts, read_cluster_chart
from operations.common.connection import Server


def code_option[Command: Callable[..., Any]](
    meaning: str, *, multiple: bool = False, required: bool = False
) -> Callable[[Command], Command]:
    """Build the option, whose text `parse_codes` converts. It is passed as `codes` if `multiple`, or else as `code`."""
    text = f"{meaning}, or its account number in the chart." + " May be repeated." * multiple
    name = "codes" if multiple else "code"
    return click.option("--code", name, metavar="CODE", multiple=multiple, required=required, help=text)


def parse_codes(texts: Sequence[str], chart: ChartOfAccounts) -> tuple[int, ...]:
    """Convert the values of `--code` to account codes, or fail with a usage error."""
    try:
        return tuple(map(chart.parse_code, texts))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--code") from error


def resolve_codes(server: Server, *texts: str) -> tuple[int, ...]:
    """Convert the values of `--code` by the cluster's chart. Raises `EngineStopped` if that chart cannot be read."""
    return parse_codes(texts, read_cluster_chart(server)) if texts else ()
