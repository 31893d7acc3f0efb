"""Says which columns of an exported file hold each field of an account, transfer, reservation or balance."""

import re
from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias
from zoneinfo import available_timezones

import msgspec

from engine.exit_codes import EngineStopped, ExitCode
from operations.files.cell_kinds import NULL_MARKER
from operations.files.decisions import Decisions, pop_decisions, read_mapping_file

Column: TypeAlias = Sequence[str]


class FileKind(StrEnum):
    """The contents of a file. Rows with equal times are booked in this order."""

    ACCOUNTS = "accounts"
    TRANSFERS = "transfers"
    ENTRIES = "entries"
    HOLDS = "holds"
    BALANCES = "balances"


SHARED_FIELDS: Final = ("id", "ledger", "code", "reference", "description")
_PAYMENT_FIELDS: Final = (
    *SHARED_FIELDS,
    *("booked_at", "debit", "credit", "account", "counterparty", "side"),
    *("amount", "amount_minor", "value_date", "force"),
)
STATE_FIELDS: Final = ("status", "debit_block", "credit_block")
ID_FIELDS: Final = frozenset({"id", "entry", "debit", "credit", "account", "counterparty", "reverses"})
FIELDS: Final = {
    FileKind.ACCOUNTS: (
        *SHARED_FIELDS,
        "name",
        "owner",
        "opened_at",
        "limit",
        "overdraft",
        "overdraft_minor",
        *STATE_FIELDS,
    ),
    FileKind.TRANSFERS: (*_PAYMENT_FIELDS, "reverses", "linked"),
    FileKind.ENTRIES: (
        "entry",
        *(field for field in _PAYMENT_FIELDS if field not in ("id", "counterparty")),
        "debit_minor",
        "credit_minor",
    ),
    FileKind.HOLDS: (*_PAYMENT_FIELDS, "expires_at"),
    FileKind.BALANCES: ("account", "balance", "balance_minor"),
}
METADATA_PREFIX: Final = "metadata."
LINE_TITLE: Final = "@line"
"""The title under which a mapping finds the number of each row's line, for a file without ids."""
_OTHER_TITLES: Final = {"ledger": ("currency",), "booked_at": ("date",), "opened_at": ("date",)}
_PLACEHOLDER: Final = re.compile(r"\{([^{}]+)\}")


class Source(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The origin of one field: a column or a template such as `name:customer-{number}`, or a fixed value."""

    column: str = ""
    values: dict[str, str | int] | None = None
    """The replacement for each possible cell."""
    value: str | int = ""
    zone: str = ""
    """The time zone of this field's times without an offset, if it differs from that of the other fields."""

    @property
    def is_template(self) -> bool:
        """Whether the field is composed of cells and fixed text."""
        return _PLACEHOLDER.search(self.column) is not None

    @property
    def titles(self) -> list[str]:
        """The normalized titles of the columns that the field needs."""
        return [normalize_title(title) for title in _PLACEHOLDER.findall(self.column) or [self.column] if title]

    def read(self, columns: Mapping[str, Column], row_count: int) -> Column:
        """Return the field of each row, given the columns by title. Raises `ValueError` for an unknown cell."""
        inputs = [columns[title] for title in self.titles]
        cells = inputs[0] if inputs else [str(self.value)] * row_count
        if self.is_template:
            template = _PLACEHOLDER.sub("%s", self.column.replace("%", "%%"))
            cells = [(template % parts).strip() if any(parts) else "" for parts in zip(*inputs, strict=True)]
        if self.values is None:
            return cells
        replacements = {cell.lower(): str(value) for cell, value in self.values.items()}
        if (null_value := replacements.get(NULL_MARKER.lower())) is not None:
            replacements.setdefault("", null_value)
        try:
            return [replacements[cell.lower()] for cell in cells]
        except KeyError as error:
            raise ValueError(f"the mapping has no value for {error} in {self.column}: add it to `values`") from error


class Layout(NamedTuple):
    """The mapping of one kind of file."""

    kind: FileKind
    sources: Mapping[str, Source]
    decisions: Decisions = Decisions()
    negative_amounts: str = ""
    """"swap" or "absolute" for a negative amount in a row that names its sides, or empty for the kind's default."""
    sheet: str = ""
    """The sheet to read if a file is a workbook."""
    encoding: str = ""

    @property
    def titles(self) -> set[str]:
        """The normalized titles of all columns that the layout needs."""
        return {title for source in self.sources.values() for title in source.titles} | set(self.decisions.skipped)

    def complete(self, titles: Collection[str]) -> Layout:
        """Add the fields that a file has under their default titles.

        The mapping does not apply to a file that has none of its columns but all required default titles.
        """
        if self.titles and self.titles.isdisjoint(titles):
            default = self._replace(sources={}, decisions=self.decisions._replace(skipped={})).complete(titles)
            if not default.find_missing(titles):
                return default
        defaults = {title: Source(title) for title in titles if title.startswith(METADATA_PREFIX)}
        # A column still holds its field if it also selects rows.
        mapped_titles = self._replace(decisions=Decisions()).titles
        for field in FIELDS[self.kind]:
            # An owner is permanent, and a column of that title often names a person, so only a mapping reads it.
            for title in () if field == "owner" else (*_OTHER_TITLES.get(field, ()), field):
                if (
                    title in titles
                    and title not in mapped_titles
                    and not (title == "currency" and title in self.decisions.kept)
                ):
                    defaults[field] = Source(title)
        return self._replace(sources=defaults | dict(self.sources))

    def find_missing(self, titles: Collection[str]) -> list[str]:
        """Return the mapped columns and required fields that a file with these titles does not have."""
        required = ["id"] if self.kind is FileKind.ACCOUNTS else ["account", "balance"]
        if self.kind in (FileKind.TRANSFERS, FileKind.HOLDS):
            sides = ("account", "counterparty") if self.is_one_sided else ("debit", "credit")
            required = ["id", "booked_at", *sides, "amount"]
        if self.kind is FileKind.ENTRIES:
            required = ["entry", "booked_at", "account", "debit" if self.has_two_amounts else "amount"]
        unmapped = [field for field in required if self.sources.keys().isdisjoint((field, f"{field}_minor"))]
        return [*sorted(self.titles.difference(titles, [LINE_TITLE])), *unmapped]

    @property
    def has_two_amounts(self) -> bool:
        """Whether the lines of journal entries have separate columns for debits and credits."""
        sides = {field.removesuffix("_minor") for field in self.sources}
        return self.kind is FileKind.ENTRIES and {"debit", "credit"} <= sides

    @property
    def is_one_sided(self) -> bool:
        """Whether each row describes a transfer as one account's statement does."""
        return "account" in self.sources and not {"debit", "credit"} <= self.sources.keys()


def normalize_title(title: str) -> str:
    """Make titles that differ only in case or word separators equal. A metadata key stays unchanged."""
    title = title.strip()
    if title.lower().startswith(METADATA_PREFIX):
        return METADATA_PREFIX + title[len(METADATA_PREFIX) :]
    return re.sub(r"[\s_-]+", "_", title.lower())


def read_layouts(path: Path | None) -> dict[FileKind, Layout]:
    """Load a TOML mapping with one table per kind of file. Raises `EngineStopped` if it is invalid."""
    layouts = {kind: Layout(kind, {}) for kind in FileKind}
    if path is None:
        return layouts
    try:
        for name, table in read_mapping_file(path).items():
            if name not in layouts or not isinstance(table, dict):
                raise ValueError(f"{name!r} is not one of the tables {', '.join(f'[{kind}]' for kind in FileKind)}")
            layouts[FileKind(name)] = parse_layout(FileKind(name), table)
    except (ValueError, msgspec.ValidationError) as error:
        raise EngineStopped(ExitCode.USAGE, f"the mapping {path} cannot be used: {error}; correct it") from error
    return layouts


def parse_layout(kind: FileKind, table: dict[str, object]) -> Layout:
    """Convert one table of a mapping. Raises `ValueError` or `msgspec.ValidationError` if it is invalid."""
    decisions = pop_decisions([table], normalize_title)
    negative_amounts = table.pop("negative_amounts", "")
    if negative_amounts not in ("", "swap", "absolute"):
        raise ValueError(f'negative_amounts must be "swap" or "absolute"; got {negative_amounts!r}')
    sheet, encoding = (msgspec.convert(table.pop(key, ""), str) for key in ("sheet", "encoding"))
    metadata = msgspec.convert(table.pop("metadata", {}), dict[str, str | Source])
    if unknown_fields := table.keys() - FIELDS[kind]:
        raise ValueError(f"[{kind}] has no field {min(unknown_fields)!r}, only {', '.join(FIELDS[kind])}")
    sources = msgspec.convert(table, dict[str, str | Source])
    sources |= {METADATA_PREFIX + key: source for key, source in metadata.items()}
    for zone in (source.zone for source in sources.values() if isinstance(source, Source) and source.zone):
        if zone not in available_timezones():
            raise ValueError(f"{zone!r} is not a time zone such as UTC or Europe/Berlin")
    return Layout(
        kind,
        {field: Source(source) if isinstance(source, str) else source for field, source in sources.items()},
        decisions,
        str(negative_amounts),
        sheet,
        encoding,
    )
