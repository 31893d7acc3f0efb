"""Converts 128-byte records to and from Python objects, for code that handles only a few records at a time."""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from engine.core.formats.records import LEG_SHIFT, STEP_SHIFT, Flag, Kind
from engine.core.formats.words import LOW_64_BITS

NO_ID: Final = bytes(16)
_STEP_IN_LEG: Final = int(STEP_SHIFT - LEG_SHIFT)
RECORD_STRUCT: Final = struct.Struct("<16s16s16sQQ16s16sQQIIHBBHH")
"""The `struct` layout of a 128-byte transfer or account command, equivalent to `records.RECORD_DTYPE`."""


class Event(NamedTuple):
    """One transfer or account command as Python values. Ids are 16 bytes, and amounts are ints."""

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
        """Whether the record is an account command, whose flags are `AccountFlag`s and which cannot be linked."""
        return self.kind >= Kind.CREATE_ACCOUNT

    @property
    def is_linked(self) -> bool:
        """Whether this transfer is linked to the next one, so that both succeed or fail together."""
        return not self.is_account_command and bool(self.flags & Flag.LINKED)

    @property
    def own_flags(self) -> int:
        """The record's flags without LINKED, which describes the chain and not the transfer."""
        return self.flags if self.is_account_command else self.flags & ~Flag.LINKED

    @property
    def step(self) -> int:
        """The type of the two-phase commit step (`Step`) that stored this journal row, or 0 if only one group was
        involved.
        """
        return self.leg >> _STEP_IN_LEG

    @property
    def timeout_s(self) -> int:
        """The seconds until a reservation expires, or 0 if it never expires."""
        return 0 if self.kind == Kind.UPDATE_ACCOUNT else self.timeout_or_version

    @property
    def expected_version(self) -> int:
        """The account version that an UPDATE_ACCOUNT expects, or 0 for other kinds."""
        return self.timeout_or_version if self.kind == Kind.UPDATE_ACCOUNT else 0


def unpack(packed: bytes) -> Iterator[Event]:
    """Yield an `Event` for each 128-byte record in `packed`."""
    for fields in RECORD_STRUCT.iter_unpack(packed):
        event_id, debit, credit, low, high, original_id, reference, effective_at, timestamp, ledger, timeout = fields[
            :11
        ]
        code, kind, flags, outcome, leg = fields[11:]
        yield Event(
            event_id,
            kind,
            debit,
            credit,
            low | high << 64,
            original_id,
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
    """Encode one `Event` as a 128-byte record."""
    return RECORD_STRUCT.pack(
        event.id,
        event.debit,
        event.credit,
        event.amount & LOW_64_BITS,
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
