"""Finds the rows that may be a total, a balance or a comment, because almost any text would be a valid id."""

import re
import string
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, islice
from typing import Final

from operations.files.cell_kinds import BALANCE_LABELS, SUBTOTAL_LABEL
from operations.files.decisions import format_rule
from operations.history_import.mapping import FileKind
from operations.history_import.problems import Problems, format_location
from operations.history_import.tables import Chunk, Table
from postingengine.common.ids import NAMED_PREFIXES

_ACCOUNT_LABEL: Final = re.compile(
    rf"{SUBTOTAL_LABEL.pattern}(?:$|[\s(])|[-=_*+|\s]+$|#(?![0-9]+$)|--|\(?[0-9]+ (?:rows?|records?)\b", re.IGNORECASE
)
"""Matches the labels of totals, and the rules, comments and row counts that database clients print."""
_PAYMENT_LABEL: Final = re.compile(
    rf"{_ACCOUNT_LABEL.pattern}|(?:saldo|solde|balance|{'|'.join(sorted(BALANCE_LABELS))}):?(?:$|[\s(])", re.IGNORECASE
)
"""Also matches the labels of balances, which are usual names of a general ledger's accounts."""
_CODE_BYTES: Final = f"{string.ascii_letters}{string.digits}-_./:~\n".encode()
_NON_DIGITS: Final = bytes(set(range(256)).difference(b"0123456789\n"))
_UNUSUAL_IDS_MAX: Final = 2
"""This many ids of an unusual form show that the form is no sign of a footer."""


def _are_codes(ids: Sequence[str]) -> bool:
    """Return whether all ids are single words with a digit, and so are no labels. This needs no step per row."""
    text = "\n".join(("", *ids, "")).encode()
    return not (text.translate(None, _CODE_BYTES) or b"\n--" in text or b"\n\n" in text.translate(None, _NON_DIGITS))


class FooterFilter:
    """Examines the ids of one file of accounts, transfers, entries or holds.

    A row is doubtful if its id is a known label. To catch other labels, the file's last row is also doubtful if its
    id has another form than all other ids.
    """

    def __init__(self, table: Table, problems: Problems) -> None:
        self._path, self._layout, self._problems = table.path, table.layout, problems
        self._has_accounts = table.layout.kind is FileKind.ACCOUNTS
        source = table.layout.sources["entry" if table.layout.kind is FileKind.ENTRIES else "id"]
        self._titles = source.titles if source.values is None else []
        self._row_count, self._unusual_lines = 0, list[int]()
        """The lines of the first ids that have an unusual form."""

    def filter(self, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield the rows whose ids are no labels, and record a problem for each doubtful row."""
        last_chunk = None
        for chunk in chunks:
            kept = self._remove_labels(chunk) if self._titles else chunk
            if kept.lines:
                last_chunk = kept
                self._row_count += len(kept.lines)
                yield kept
        if last_chunk and self._titles:
            self._check_last_row(last_chunk)

    def _remove_labels(self, chunk: Chunk) -> Chunk:
        label = _ACCOUNT_LABEL if self._has_accounts else _PAYMENT_LABEL
        for title in self._titles:
            cells = chunk.columns[title]
            if _are_codes(cells):
                continue
            labels = {cell for cell in filter(label.match, cells) if not self._layout.decisions.is_kept(title, cell)}
            if labels:
                for line, cell in compress(zip(chunk.lines, cells, strict=True), map(labels.__contains__, cells)):
                    self._add_problem(line, title, cell, "the label of a total, a balance or a comment")
                chunk = chunk.select([cell not in labels for cell in cells])
            if title == self._titles[-1] and len(self._unusual_lines) < _UNUSUAL_IDS_MAX:
                self._collect_unusual_ids(chunk.lines, chunk.columns[title])
        return chunk

    def _collect_unusual_ids(self, lines: Sequence[int], ids: Sequence[str]) -> None:
        """Record the ids that have a space, and the ids of payments that have no digit."""
        unusual = (
            line
            for line, id in zip(lines, ids, strict=True)
            if " " in id or (id and not self._has_accounts and not any(map(str.isdigit, id)))
        )
        self._unusual_lines += islice(unusual, _UNUSUAL_IDS_MAX)

    def _check_last_row(self, chunk: Chunk) -> None:
        title, line, other_count = self._titles[-1], chunk.lines[-1], self._row_count - 1
        id, is_unusual = chunk.columns[title][-1], self._unusual_lines == [line]
        if self._has_accounts:
            has_label = any(SUBTOTAL_LABEL.fullmatch(cells[-1]) for cells in chunk.columns.values())
            is_doubtful = other_count > 0 and (is_unusual or has_label)
        else:
            is_doubtful = other_count > 1 and is_unusual
        if is_doubtful and not id.startswith(NAMED_PREFIXES) and not self._layout.decisions.is_kept(title, id):
            self._add_problem(line, title, id, "a footer, because the last row differs from the others")

    def _add_problem(self, line: int, title: str, cell: str, reading: str) -> None:
        layout = self._layout
        self._problems.add(
            format_location(self._path, line),
            f"{cell!r} could be an id or {reading}: under [{layout.kind}] in --mapping, write "
            f"{format_rule('skip', title, [cell])} to leave the row out, or "
            f"{format_rule('keep', title, [cell])} to import it",
        )
