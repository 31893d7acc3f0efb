"""Reads the chart of accounts from a file or from the cluster, for reports.

A file that the user names takes precedence. Otherwise the cluster's chart applies, and the file in the cluster's folder
applies only while the cluster has no chart.

A file lists account numbers, such as 411000, while an account stores a 16-bit code. `assign_codes` gives each number a
code, and `ChartOfAccounts` converts between the two wherever a user types or sees a code.
"""

import tomllib
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from engine.core.books import NUMBER_CHARACTERS_MAX, AccountType, Chart, ChartCode, CodeDetails, build_chart
from engine.core.bounds import CODE_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from operations.common.connection import Server
from operations.common.output import print_note
from postingengine import BookSettings, Fault

CHART_FILE_NAME: Final = "chart.toml"
DISPLAY_TIMEOUT_S: Final = 2.0
"""How long a command that also works during an outage waits for the chart."""
_EXAMPLE: Final = '100 = { name = "Cash at bank", type = "asset" }'

SideName = Literal["debit", "credit"]


class ChartEntry(msgspec.Struct, frozen=True):
    """The name, type and account number of a code, and the side on which its accounts normally have their balance."""

    name: str = ""
    normal: SideName = "credit"
    type: AccountType = ""
    parent: int | None = None
    number: str = ""
    """The account number, or empty if it is the code itself."""
    closing: bool | None = None


_DEFAULT_ENTRY: Final = ChartEntry()


class ChartLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of a chart's file, whose key is the account number."""

    name: Annotated[str, msgspec.Meta(max_length=256)] = ""
    normal: SideName | None = None
    type: AccountType = ""
    parent: int | str | None = None
    """The parent's account number."""
    closing: bool | None = None
    code: Annotated[int, msgspec.Meta(ge=0, le=CODE_MAX)] | None = None


class ChartOfAccounts(NamedTuple):
    """The entries of a chart by account code. A code without an entry has no name, and credit as its normal side."""

    entries: Mapping[int, ChartEntry] = {}

    @classmethod
    def from_settings(cls, settings: BookSettings) -> ChartOfAccounts:
        """Return the chart that a cluster has."""
        fields = {entry.code: entry for entry in settings.chart}
        return cls(msgspec.convert(fields, dict[int, ChartEntry], from_attributes=True))

    @classmethod
    def from_chart(cls, chart: Chart) -> ChartOfAccounts:
        """Return a chart that is in the form of the replicated settings."""
        details = chart.map_details()
        fields = {entry.code: asdict(entry) | asdict(details[entry.code]) for entry in chart.codes}
        return cls(msgspec.convert(fields, dict[int, ChartEntry]))

    def look_up(self, code: int) -> ChartEntry:
        """Return the entry of a code, or the default entry."""
        return self.entries.get(code, _DEFAULT_ENTRY)

    def format_code(self, code: int) -> str:
        """Return a code's account number, which is the code itself unless the chart has another."""
        return self.look_up(code).number or str(code)

    def map_codes(self) -> dict[str, int]:
        """Return the code of each account number in the chart."""
        return {self.format_code(code): code for code in self.entries}

    def parse_code(self, text: str) -> int:
        """Return the code for an account number, or for a code that is no account number. Raises ValueError."""
        if (code := self.map_codes().get(text, _read_code(text))) is None:
            raise ValueError(
                f"{text[:40]!r} is neither an account number in the chart nor a code from 0 to {CODE_MAX}: see "
                "`posting-engine chart show`"
            )
        return code

    def sort_codes(self, codes: Iterable[int]) -> list[int]:
        """Return codes in the order of reports. Account numbers are ordered as text, as in the engine's statements."""
        has_numbers = any(entry.number for entry in self.entries.values())
        return sorted(codes, key=self.format_code) if has_numbers else sorted(codes)

    def list_lines(self) -> dict[str, ChartLine]:
        """Return the lines of a file that holds this chart, by account number."""
        lines = dict[str, ChartLine]()
        for code in self.sort_codes(self.entries):
            entry = self.entries[code]
            parent = None if entry.parent is None else self.look_up(entry.parent).number or entry.parent
            own_code = code if entry.number else None
            lines[self.format_code(code)] = ChartLine(
                entry.name, entry.normal, entry.type, parent, entry.closing, own_code
            )
        return lines

    def choose_side(self, codes: Iterable[int], balance: int) -> SideName:
        """Return the side on which to show the joint `balance` (credits minus debits) of accounts with these codes.

        If the codes have different normal sides, the result is the side on which the balance is positive.
        """
        sides: set[SideName] = {self.look_up(code).normal for code in set(codes)}
        if len(sides) == 1:
            return sides.pop()
        return "debit" if balance < 0 else "credit"


NO_CHART: Final = ChartOfAccounts()


def on_side(balance: int, side: SideName | None) -> int:
    """Convert credits minus debits to a balance that is positive on `side`."""
    return -balance if side == "debit" else balance


def read_chart_file(path: Path) -> dict[str, ChartLine]:
    """Return the valid lines of a chart's file, by account number. Raises `EngineStopped`."""
    try:
        lines = {key: _parse_line(key, fields) for key, fields in tomllib.loads(path.read_text("utf-8-sig")).items()}
        assign_codes(lines)
    except OSError as error:
        message = f"cannot read the chart of accounts {path}: {error.strerror}"
    except ValueError as error:
        message = f"the chart of accounts {path} is invalid: {error}; write each line like {_EXAMPLE}"
    else:
        return lines
    raise EngineStopped(ExitCode.CONFIG_INVALID, message)


def list_new_numbers(lines: Mapping[str, ChartLine], current: ChartOfAccounts) -> list[str]:
    """Return the account numbers for which `assign_codes` must choose a code that no account has."""
    known_codes = _find_known_codes(lines, current)
    return [number for number in lines if number not in known_codes]


def assign_codes(
    lines: Mapping[str, ChartLine], current: ChartOfAccounts = NO_CHART, used_codes: Collection[int] = ()
) -> Chart:
    """Return the chart that a file describes, with version 0. Raises ValueError if it is invalid.

    A number without a known code gets the highest code that is in neither chart and not among `used_codes`, because
    the accounts of such a code would otherwise move to the new number.
    """
    codes = _find_known_codes(lines, current)
    taken_codes = {*codes.values(), *current.entries, *used_codes}
    free_codes = (code for code in range(CODE_MAX, 0, -1) if code not in taken_codes)
    for number in (number for number in lines if number not in codes):
        if (code := next(free_codes, None)) is None:
            raise ValueError(f"no account code is left for {number}")
        codes[number] = code
    entries = list[ChartCode]()
    for number, line in lines.items():
        if line.parent is not None and str(line.parent) not in codes:
            raise ValueError(f"code {number} has the parent {line.parent}, which is not in the chart")
        parent = None if line.parent is None else codes[str(line.parent)]
        entries.append(ChartCode(codes[number], line.name, line.type, line.normal or "", parent))
    return build_chart(0, entries, (CodeDetails(codes[number], number, line.closing) for number, line in lines.items()))


def _find_known_codes(lines: Mapping[str, ChartLine], current: ChartOfAccounts) -> dict[str, int]:
    """Return each number's code from its line, or else from the current chart, or else from its own digits."""
    codes = {number: line.code for number, line in lines.items() if line.code is not None}
    taken_codes = set(codes.values())
    for find_code in (current.map_codes().get, _read_code):
        for number in sorted(lines, key=len):  # 420 has the first claim to its code, and 0420 the second.
            if number not in codes and (code := find_code(number)) is not None and code not in taken_codes:
                codes[number] = code
                taken_codes.add(code)
    return codes


def _read_code(text: str) -> int | None:
    is_code = text.isascii() and text.isdecimal() and len(text) <= NUMBER_CHARACTERS_MAX and int(text) <= CODE_MAX
    return int(text) if is_code else None


def load_chart(path: Path | None, folder: Path) -> ChartOfAccounts:
    """Read the chart at `path`, or else the chart in the cluster's folder if there is one. Raises `EngineStopped`.

    An account number whose code only the cluster knows gets a code above `CODE_MAX`, which matches no account.
    """
    if path is None and not exists(folder / CHART_FILE_NAME):
        return ChartOfAccounts()
    lines = read_chart_file(path or folder / CHART_FILE_NAME)
    for code, number in enumerate(list_new_numbers(lines, NO_CHART), CODE_MAX + 1):
        lines[number] = replace(lines[number], code=code)
    return ChartOfAccounts.from_chart(assign_codes(lines))


def read_cluster_chart(server: Server, timeout_s: float | None = None) -> ChartOfAccounts:
    """Return the cluster's chart. Raises `EngineStopped`."""
    try:
        with server.build_client() as client:
            return ChartOfAccounts.from_settings(client.book_settings(timeout_s=timeout_s))
    except Fault as fault:
        message = f"the cluster's chart of accounts cannot be read: {fault.told.message or fault.code.name}"
        raise EngineStopped(ExitCode.UNREACHABLE if fault.retryable else ExitCode.REFUSED, message) from fault


def choose_chart(server: Server, file_chart: ChartOfAccounts, timeout_s: float | None = None) -> ChartOfAccounts:
    """Return the cluster's chart, or else the chart of its folder, and print a note if the two differ."""
    try:
        chart = read_cluster_chart(server, timeout_s)
    except EngineStopped as error:
        print_note(f"{error}; continuing without that chart")
        return file_chart
    if chart.entries and file_chart.entries and _list_meanings(chart) != _list_meanings(file_chart):
        print_note(f"{CHART_FILE_NAME} differs from the cluster's chart, which is used: see `posting-engine chart set`")
    return chart if chart.entries else file_chart


@lru_cache(maxsize=1)
def read_chart_for_display(server: Server) -> ChartOfAccounts:
    """Return the cluster's chart once per connection, or no chart and a note if it cannot be read promptly."""
    return choose_chart(server, NO_CHART, min(server.deadline_s, DISPLAY_TIMEOUT_S))


def _list_meanings(chart: ChartOfAccounts) -> dict[str, ChartLine]:
    """Return a chart's lines without the codes, which a file may omit."""
    return {number: replace(line, code=None, parent=str(line.parent)) for number, line in chart.list_lines().items()}


def _parse_line(key: str, fields: object) -> ChartLine:
    try:
        return msgspec.convert(fields, ChartLine)
    except msgspec.ValidationError as error:
        raise ValueError(f"code {key}: {error}") from error
