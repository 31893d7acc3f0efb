"""The options that the benchmark workloads share."""

import math
import re
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_args

import click

from bench.commands.output import Outputs
from bench.harness.plan import DURATION_S_MAX, GENERATORS_MAX, Arrivals
from engine.config import PORT_MAX
from operations.common.target import ClusterTarget
from operations.options.common import ParsedParamType
from postingengine.common.rows import BATCH_TRANSFERS_MAX

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

LEDGER_DEFAULT: Final = "BENCH"
ACCOUNTS_MAX: Final = 10_000_000
OPENING_BALANCE_DEFAULT: Final = 10**9
OPENING_BALANCE_MAX: Final = 10**11
"""With `ACCOUNTS_MAX`, this keeps the bank's balance within 64 bits."""
CONCURRENCY_MAX: Final = 10_000
PROCESSES_MAX: Final = 256
RUN_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class FiniteRange(click.FloatRange):
    """A range of numbers that also rejects NaN, which passes every comparison of `click.FloatRange`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the number, or fail with a usage error."""
        if math.isnan(number := super().convert(value, param, ctx)):
            self.fail(f"{value} is not a number", param, ctx)
        return number


RATE: Final = FiniteRange(0.1, 100_000_000)
SHARE: Final = FiniteRange(0, 1)
BATCH: Final = click.IntRange(1, BATCH_TRANSFERS_MAX)


def _parse_run_name(text: str) -> str:
    if not RUN_NAME.fullmatch(text):
        raise ValueError(f"{text!r} is not a run name: use up to 64 letters, digits, dots, hyphens and underscores")
    return text


def _parse_generator(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]{1,4})/([0-9]{1,4})", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]) <= GENERATORS_MAX:
        raise ValueError(f"{text!r} is not a generator: write 2/3 for the second of three, up to {GENERATORS_MAX}")
    return int(match[1]), int(match[2])


RUN: Final = ParsedParamType("name", _parse_run_name)
GENERATOR: Final = ParsedParamType("k/n", _parse_generator)


def create_run_name() -> str:
    """Return a run name that no earlier run has used."""
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(3)}"


def combine(*decorators: Decorator) -> Decorator:
    """Return a decorator that adds the given options in order."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


def option(*names: str, **settings: Any) -> Decorator:
    """Declare an option whose help shows its default."""
    return click.option(*names, show_default=True, **settings)


def timing_options(duration_s: float, warm_up_s: float) -> Decorator:
    """Return `--duration` and `--warm-up` with the given defaults."""
    return combine(
        option(
            "--duration",
            "duration_s",
            type=FiniteRange(0.1, DURATION_S_MAX),
            default=duration_s,
            help="Seconds to measure.",
        ),
        option(
            "--warm-up",
            "warm_up_s",
            type=FiniteRange(0, DURATION_S_MAX),
            default=warm_up_s,
            help="Seconds of load before the measurement.",
        ),
    )


arrivals_option = option(
    "--arrivals",
    type=click.Choice(get_args(Arrivals)),
    default="even",
    help="Space the calls of a fixed rate evenly, or randomly like independent callers.",
)
cross_share_option = option(
    "--cross-share",
    type=SHARE,
    help="Share of the transfers between customers that cross groups. By default, account pairs are random.",
)
processes_option = option(
    "--processes", type=click.IntRange(1, PROCESSES_MAX), default=1, help="Load processes on this machine."
)
accounts_option = option(
    "--accounts", type=click.IntRange(2, ACCOUNTS_MAX), default=10_000, help="Number of customer accounts."
)
seed_option = option(
    "--seed",
    type=click.IntRange(0, 2**32 - 1),
    default=1,
    help="Random seed. The same seed gives the same sequence of payers, payees, amounts and due times.",
)
traffic_options = combine(accounts_option, seed_option, processes_option)
temporary_cluster_options = combine(
    option(
        "--port",
        type=click.IntRange(1, PORT_MAX),
        help="Port of the temporary cluster's first router. Defaults to a free port.",
    ),
    option(
        "--temp-folder",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        help="Create the temporary cluster in this folder, to measure its disk. Defaults to $TMPDIR.",
    ),
)


@dataclass(frozen=True)
class RunOptions(Outputs):
    """The values of the options that all workloads share: the pace, the outputs and the cluster."""

    concurrency: int | None
    processes: int
    rate: float | None
    arrivals: Arrivals
    duration_s: float
    warm_up_s: float
    seed: int
    groups: int
    replicas: int
    routers: int
    secure: bool
    port: int | None
    temp_folder: Path | None
    target: ClusterTarget
    also: tuple[str, ...]
    ledger: str
    yes: bool
    run: str | None
