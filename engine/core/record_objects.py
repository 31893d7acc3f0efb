"""Records as Python values, one by one: rows of the journal, and of the wire, for what reads or writes few of them."""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from engine.core.records import LEG_SHIFT, STEP_SHIFT, Flag, Kind

NO_ID: Final = bytes(16)
_LOW: Final = (1 << 64) - 1
_STEP_IN_LEG: Final = int(STEP_SHIFT - LEG_SHIFT)
LAYOUT: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBHH")
"""`records.RECORD`."""


class Event(NamedTuple):
    """One record, unpacked; ids are 16 bytes, amounts are ints."""

    id: bytes = NO_ID
    kind: int = Kind.UNSPECIFIED
    debit: bytes = NO_ID
    credit: bytes = NO_ID
    amount: int = 0
    followed: bytes = NO_ID
    reference: bytes = NO_ID
    effective_at: int = 0
    timestamp: int = 0
    ledger: int = 0
    timeout_or_version: int = 0
    code: int = 0
    flags: int = 0
    outcome: int = 0
    leg: int = 0

    @property
    def is_account_command(self) -> bool:
        """Whether flags are an account's, and no chain is possible."""
        return self.kind >= Kind.CREATE_ACCOUNT

    @property
    def is_linked(self) -> bool:
        """Whether the next record is a leg of the same chain."""
        return not self.is_account_command and bool(self.flags & Flag.LINKED)

    @property
    def own_flags(self) -> int:
        """The flags without LINKED, which belongs to the chain."""
        return self.flags if self.is_account_command else self.flags & ~Flag.LINKED

    @property
    def step(self) -> int:
        """The step that stored it: see `engine.core.cross_group.states.Step`."""
        return self.leg >> _STEP_IN_LEG

    @property
    def timeout_s(self) -> int:
        """Seconds until a reservation expires; 0: never."""
        return 0 if self.kind == Kind.UPDATE_ACCOUNT else self.timeout_or_version

    @property
    def expected_version(self) -> int:
        """Of the account that an UPDATE_ACCOUNT changes."""
        return self.timeout_or_version if self.kind == Kind.UPDATE_ACCOUNT else 0


def unpack(packed: bytes) -> Iterator[Event]:
    """Read packed records one by one."""
    for fields in LAYOUT.iter_unpack(packed):
        name, debit, credit, low, high, followed, reference, effective_at, timestamp, ledger, timeout = fields[:11]
        code, kind, flags, outcome, leg = fields[11:]
        yield Event(
            name,
            kind,
            debit,
            credit,
            low | high << 64,
            followed,
            reference,
            effective_at,
            timestamp,
            ledger,
            timeout,
            code,
            flags,
            outcome,
            leg,
        )


def pack(event: Event) -> bytes:
    """Inverse of `unpack`, for one record."""
    return LAYOUT.pack(
        event.id,
        event.debit,
        event.credit,
        event.amount & _LOW,
        event.amount >> 64,
        event.followed,
        event.reference,
        event.effective_at,
        event.timestamp,
        event.ledger,
        event.timeout_or_version,
        event.code,
        event.kind,
        event.flags,
        event.outcome,
        event.leg,
    )
