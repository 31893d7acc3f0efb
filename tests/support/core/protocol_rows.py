"""Builds packed transfer records for tests of the cross-group protocol."""

import struct

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.formats.records import Flag, Kind


def row(
    name: str = "t1",
    *,
    debit: str = "alice",
    credit: str = "bob",
    amount: int = 30,
    followed: str = "",
    reference: str = "",
    effective_at: int = 0,
    ledger: int = 1,
    timeout_s: int = 0,
    code: int = 0,
    kind: Kind = Kind.POST,
    flags: Flag = Flag.NONE,
) -> bytes:
    """Return one 128-byte record as a caller would send it."""
    ids = [text.encode().ljust(16, b"\0") for text in (name, debit, credit, followed, reference)]
    money = amount.to_bytes(16, "little")
    tail = struct.pack("<QQIIHBBHH", effective_at, 0, ledger, timeout_s, code, kind, flags, 0, 0)
    return b"".join((ids[0], ids[1], ids[2], money, ids[3], ids[4], tail))


def linked(*rows: bytes) -> bytes:
    """Join rows into a chain by setting LINKED on all but the last."""
    first = [each[:123] + bytes([each[123] | Flag.LINKED]) + each[124:] for each in rows[:-1]]
    return b"".join((*first, rows[-1]))


def laid_out(*rows: bytes, sides: tuple[tuple[int, int], ...], decider: int | None = None) -> PlannedTransaction:
    """Build a cross-group transaction. The coordinator defaults to the group of the last credit account."""
    return build_transaction(
        linked(*rows),
        TransactionPlan(tuple(LegGroups(*side) for side in sides), sides[-1][1] if decider is None else decider),
    )
