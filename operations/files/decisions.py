"""The parts of a mapping file that the import, `match` and a payroll share: its limits, `skip` and `keep`."""

import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from operations.files.cell_kinds import ANY_SET_CELL, NULL_MARKER, is_listed
from operations.files.csv_tables import MAPPING_BYTES_MAX, MAPPING_LINE_BYTES_MAX, quote_toml
from operations.files.input_files import InputFileError, read_input_file, require_short_lines


class Decisions(NamedTuple):
    """The user's decisions about rows, as lower-case cells by title. `ANY_SET_CELL` stands for `true`."""

    skipped: Mapping[str, frozenset[str]] = {}
    """The cells that leave a row out."""
    kept: Mapping[str, frozenset[str]] = {}
    """The cells that are declared harmless."""

    def is_skipped(self, title: str, cell: str) -> bool:
        """Return whether a cell leaves its row out."""
        return is_listed(cell, self.skipped.get(title, ()))

    def is_kept(self, title: str, cell: str = ANY_SET_CELL) -> bool:
        """Return whether a cell is declared harmless, or by default whether the whole column is."""
        return not self.kept.get(title, frozenset()).isdisjoint((cell.lower(), ANY_SET_CELL))


def read_mapping_file(path: Path) -> dict[str, Any]:
    """Load a TOML file. Raises `ValueError` with the reason if it is unreadable, invalid or too large."""
    try:
        data = read_input_file(path, MAPPING_BYTES_MAX)
        require_short_lines(data, bytes_max=MAPPING_LINE_BYTES_MAX)
        return tomllib.loads(b"".join(data).decode("utf-8-sig"))
    except InputFileError as error:
        raise ValueError(str(error)) from error
    except RecursionError as error:
        raise ValueError("its lists are nested too deep") from error


def pop_decisions(tables: Iterable[dict[str, Any]], normalize: Callable[[str], str] = str.lower) -> Decisions:
    """Remove `skip` and `keep` from some tables of a mapping, and return them. Raises `ValueError`."""
    rules: dict[str, dict[str, frozenset[str]]] = {"skip": {}, "keep": {}}
    for table in tables:
        for rule, cell_lists in rules.items():
            try:
                listed = msgspec.convert(table.pop(rule, {}), dict[str, list[str | int | bool] | str | int | bool])
            except msgspec.ValidationError as error:
                raise ValueError(f'`{rule}` needs lines such as {rule}.status = ["A", "B"] ({error})') from error
            for title, cells in listed.items():
                values = [ANY_SET_CELL] * cells if isinstance(cells, bool) else cells
                texts = map(str, values if isinstance(values, list) else [values])
                listed_cells = {"" if text == NULL_MARKER else text.lower() for text in texts}
                cell_lists[normalize(title)] = cell_lists.get(normalize(title), frozenset()) | listed_cells
    for title, cells_to_skip in rules["skip"].items():
        if shared := cells_to_skip & rules["keep"].get(title, frozenset()) - {ANY_SET_CELL}:
            raise ValueError(f"{min(shared)!r} under {title!r} is in both `skip` and `keep`, but must be in only one")
    return Decisions(rules["skip"], rules["keep"])


def format_rule(rule: str, title: str, cells: Iterable[str] | None = None) -> str:
    """Return the mapping's line that applies `skip` or `keep` to some cells, or to all cells of a column."""
    value = "true" if cells is None else f"[{', '.join(map(quote_toml, cells))}]"
    return f"{rule}.{quote_toml(title, is_key=True)} = {value}"
