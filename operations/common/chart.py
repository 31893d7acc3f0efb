"""Reads the chart of accounts from a file or from the cluster, for reports.

A file that the user names takes precedence. Otherwise the cluster's chart applies, and the file in the cluster's folder
applies only while the cluster has no chart.
"""

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

import grpc
import msgspec

from engine.core.books import AccountType, ChartCode, complete_chart
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.output import print_note
from postingengine import BookSettings, Fault

CHART_FILE_NAME: Final = "chart.toml"
CODE_MAX: Final = 0xFFFF
_EXAMPLE: Final = '100 = { name = "Cash at bank", type = "asset" }'

SideName = Literal["debit", "credit"]


class ChartEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The name and type of an account code, and the side on which its accounts normally have their balance."""

    name: Annotated[str, msgspec.Meta(max_length=256)] = ""
    normal: SideName | None = None
    """The side as the file states it. `load_chart` replaces None with the side of the type."""
    type: AccountType = ""
    parent: int | None = None


class ChartOfAccounts(NamedTuple):
    """The entries of a chart by account code. A code without an entry has no name, and credit as its normal side."""

    entries: Mapping[int, ChartEntry] = {}

    @classmethod
    def from_settings(cls, settings: BookSettings) -> ChartOfAccounts:
        """Return the chart that a cluster has."""
        fields = {
            entry.code: {"name": entry.name, "normal": entry.normal, "type": entry.type, "parent": entry.parent}
            for entry in settings.chart
        }
        return cls(msgspec.convert(fields, dict[int, ChartEntry]))

    def look_up(self, code: int) -> ChartEntry:
        """Return the entry of a code, or the default entry."""
        return self.entries.get(code, ChartEntry(normal="credit"))

    def choose_side(self, codes: Iterable[int], balance: int) -> SideName:
        """Return the side on which to show the joint `balance` (credits minus debits) of accounts with these codes.

        If the codes have different normal sides, the result is the side on which the balance is positive.
        """
        sides: set[SideName] = {self.look_up(code).normal or "credit" for code in set(codes)}
        if len(sides) == 1:
            return sides.pop()
        return "debit" if balance < 0 else "credit"


def on_side(balance: int, side: SideName | None) -> int:
    """Convert credits minus debits to a balance that is positive on `side`."""
    return -balance if side == "debit" else balance


def load_chart(path: Path | None, folder: Path) -> ChartOfAccounts:
    """Read the chart at `path`, or else the chart in the cluster's folder if there is one. Raises `EngineStopped`."""
    chart_path = path or folder / CHART_FILE_NAME
    try:
        lines = tomllib.loads(chart_path.read_text("utf-8-sig"))
        codes = complete_chart(_parse_line(key, fields) for key, fields in lines.items())
        return ChartOfAccounts(
            {entry.code: ChartEntry(entry.name, entry.normal or None, entry.type, entry.parent) for entry in codes}
        )
    except OSError as error:
        if path is None and isinstance(error, FileNotFoundError):
            return ChartOfAccounts()
        message = f"cannot read the chart of accounts {chart_path}: {error.strerror}"
    except ValueError as error:
        message = f"the chart of accounts {chart_path} is invalid: {error}; write each line like {_EXAMPLE}"
    raise EngineStopped(ExitCode.CONFIG_INVALID, message)


def read_cluster_chart(server: Server) -> ChartOfAccounts:
    """Return the cluster's chart, which is empty for an earlier release. Raises `EngineStopped`."""
    try:
        with server.build_client() as client:
            return ChartOfAccounts.from_settings(client.book_settings())
    except Fault as fault:
        if fault.code is grpc.StatusCode.UNIMPLEMENTED:
            return ChartOfAccounts()
        message = f"the cluster's chart of accounts cannot be read: {fault.told.message or fault.code.name}"
        raise EngineStopped(ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED, message) from fault


def choose_chart(server: Server, file_chart: ChartOfAccounts) -> ChartOfAccounts:
    """Return the cluster's chart, or else the chart of its folder, and print a note if the two differ."""
    try:
        chart = read_cluster_chart(server)
    except EngineStopped as error:  # A standby serves totals, but no settings.
        print_note(f"{error}; continuing without that chart")
        return file_chart
    if chart.entries and file_chart.entries and chart != file_chart:
        print_note(f"{CHART_FILE_NAME} differs from the cluster's chart, which is used: see `posting-engine chart set`")
    return chart if chart.entries else file_chart


def _parse_line(key: str, fields: object) -> ChartCode:
    # Leading zeros are rejected, because 100 and 0100 would be two lines for one code.
    if not key.isdecimal() or str(int(key)) != key or int(key) > CODE_MAX:
        raise ValueError(f"{key!r} is not an account code from 0 to {CODE_MAX} without leading zeros")
    try:
        entry = msgspec.convert(fields, ChartEntry)
    except msgspec.ValidationError as error:
        raise ValueError(f"code {key}: {error}") from error
    return ChartCode(int(key), entry.name, entry.type, entry.normal or "", entry.parent)
