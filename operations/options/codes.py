"""The option `--code` for account codes, which takes the account numbers of the chart of accounts."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from operations.common.chart import ChartOfAccounts, read_cluster_chart
from operations.common.connection import Server
from operations.options.common import reporting_bad_value


def code_option[Command: Callable[..., Any]](
    meaning: str, *, multiple: bool = False, required: bool = False
) -> Callable[[Command], Command]:
    """Build the option, whose text `parse_codes` converts. It is passed as `codes` if `multiple`, or else as `code`."""
    text = f"{meaning}, or its account number in the chart." + " May be repeated." * multiple
    name = "codes" if multiple else "code"
    return click.option("--code", name, metavar="CODE", multiple=multiple, required=required, help=text)


def parse_codes(texts: Sequence[str], chart: ChartOfAccounts) -> tuple[int, ...]:
    """Convert the values of `--code` to account codes, or fail with a usage error."""
    with reporting_bad_value("--code"):
        return tuple(map(chart.parse_code, texts))


def resolve_codes(server: Server, *texts: str) -> tuple[int, ...]:
    """Convert the values of `--code` by the cluster's chart. Raises `EngineStopped` if that chart cannot be read."""
    return parse_codes(texts, read_cluster_chart(server)) if texts else ()
