"""Builds statement lines and ledger entries for matching tests."""

from datetime import date
from itertools import count

from apps.matching.deduplicate import find_new_lines
from apps.matching.entries import NS_PER_DAY
from apps.matching.lines import ParsedLine, ParsedStatement, StoredLine
from postingengine import Entry, Side
from postingengine import Kind as TransferKind
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID
from postingengine.common.texts import TextReference
from tests.support.apps.statement_files import EURO

OURS, BANK = b"o" * 16, b"b" * 16
ids = count(1)


def lines(*told: tuple[int, int, str], text: str = "") -> list[StoredLine]:
    """Build statement lines from (day, amount, reference) tuples."""
    found = [ParsedLine(date(2027, 1, day), amount, (ref,) if ref else (), text) for day, amount, ref in told]
    return find_new_lines(BANK, [ParsedStatement("S", "", None, None, found)], [], EURO)


def entry(day: int, amount: int, reference: str | bytes = "", *, id: bytes = b"", followed: bytes = NO_ID) -> Entry:
    key = TextReference(b"r" * 16, reference) if isinstance(reference, str) else IdBytes(reference)
    side = Side.DEBIT if amount > 0 else Side.CREDIT
    id = id or next(ids).to_bytes(16, "big")
    time = ((date(2027, 1, day) - date(1970, 1, 1)).days * NS_PER_DAY) + 5
    kind = TransferKind.POST if followed == NO_ID else TransferKind.REVERSE
    told = IdBytes(key) if isinstance(key, bytes) and not isinstance(key, IdBytes) else key
    return Entry(
        IdBytes(id), kind, side, abs(amount), 0, IdBytes(OURS), 1, 0, told, IdBytes(followed), time, time, 0, 0, 2
    )
