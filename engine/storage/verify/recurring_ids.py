"""Finds the ids that several spans of a journal name, in a first pass over that journal.

A span names the ids of its rows, of their original transfers and of its claims. Most ids occur in only one span, so the
reference model can forget them after that span. This search sorts the ids itself instead of using the id index, because
a fault of that index could have let an id be posted twice.
"""

import sqlite3
from collections import deque
from collections.abc import Iterable
from itertools import repeat

from engine.core.formats.log_record import RecordKind
from engine.core.formats.records import FOLLOWED, ID
from engine.core.id_claims import decode_claims
from engine.exit_codes import ExitCode, require
from engine.storage.journal.block_span import BlockSpan
from engine.storage.verify.scratch import list_word_pairs


class RecurringIds:
    """The ids that each span of a journal shares with other spans."""

    def __init__(self, scratch: sqlite3.Connection, spans: Iterable[BlockSpan]) -> None:
        """Read all spans of the journal."""
        self._scratch, self._span_ends = scratch, deque[int]()
        scratch.executescript("CREATE TABLE named (id, span); CREATE TABLE recurring (span, id)")
        for span in spans:
            self._span_ends.append(end := span.log_indexes.item(-1))
            # sqlite3 binds a bytearray at once, whereas it first searches an adapter for bytes.
            scratch.executemany("INSERT INTO named VALUES (?, ?)", zip(map(bytearray, _list_ids(span)), repeat(end)))
        repeats = scratch.execute("SELECT id, group_concat(span) FROM named GROUP BY id HAVING count(*) > 1")
        scratch.executemany(
            "INSERT INTO recurring VALUES (?, ?)",
            ((int(end), named_id) for named_id, ends in repeats for end in ends.split(",")),
        )
        scratch.executescript("DROP TABLE named; CREATE INDEX by_span ON recurring (span, id)")

    def take(self, span: BlockSpan) -> set[bytes]:
        """Return the recurring ids of the next span. The second pass must have the same spans as the first."""
        end = span.log_indexes.item(-1)
        message = (
            f"the journal changed at log index {end} while it was being verified: verify a copy that is not in use"
        )
        require(bool(self._span_ends) and self._span_ends.popleft() == end, ExitCode.FAILED, message)
        return {row[0] for row in self._scratch.execute("SELECT id FROM recurring WHERE span = ?", (end,))}


def _list_ids(span: BlockSpan) -> set[bytes]:
    rows, claims = span.rows, decode_claims(b"".join(span.extras(span.kinds == int(RecordKind.CLAIMS))))
    dependents = rows[rows[:, FOLLOWED : FOLLOWED + 2].any(axis=1)]
    return {*list_word_pairs(rows, ID), *list_word_pairs(dependents, FOLLOWED), *list_word_pairs(claims, 0)}
