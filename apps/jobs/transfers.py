"""Builds a job's transfers as 128-byte rows.

Their ids are derived from the job and the account, so a second run replays them.
"""

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import date
from itertools import batched
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.business_days import ClosedDay
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    LIMIT_EXEMPT_BIT,
    RECORD_WORDS,
    REFERENCE,
    Flag,
    Kind,
    Words,
)
from postingengine import AsyncClient, NotAllowed, StoredTransfer
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import custom
from postingengine.common.transfers import time_ns
from postingengine.results import TOOK_EFFECT_MAX
from postingengine.statements import ChainState

IdArray: TypeAlias = npt.NDArray[np.uint64]
"""An array of 16-byte ids, each as two little-endian words. Shape (n, 2)."""
AmountArray: TypeAlias = npt.NDArray[np.uint64]
"""An array of amounts in minor units, each as a low and a high word. Shape (n, 2)."""


IDS_PER_READ_MAX: Final = 8190
"""Most transfers or accounts that are read in one request."""
_JOB_HASH_PREFIX: Final = b"posting-engine job\0"
_RETRY_HASH_PREFIX: Final = b"posting-engine another try\0"
_LATE_POST_BITS: Final = np.uint64(Kind.POST) << KIND_SHIFT | np.uint64(Flag.LATE) << FLAGS_SHIFT
"""The kind and flag bits of a job's transfers, as stored in the last 64-bit word of a transfer row.

LATE lets a job resume after its business day has been closed.
"""


class Job(NamedTuple):
    """The identity of a job that runs once. All of the job's ids are derived from it."""

    kind: str
    """The type of job, such as "payroll"."""
    day: date
    ledger: int
    name: str = ""
    """Distinguishes jobs of the same kind and day."""
    period: str = ""
    """The period that the job covers, for messages. If it is empty, the job's day is shown."""
    owner: str = ""
    """The tenant that runs the job and owns its notes, or empty."""

    def __str__(self) -> str:
        """Describe the job, as in "payroll bonus of 2026-12-24"."""
        label = f"{self.kind} {self.name}" if self.name else self.kind
        return f"{label} of {self.period or self.day}"

    def derive_key(self, purpose: str) -> bytes:
        """Derive a 16-byte id that is unique to this job and `purpose`."""
        identity = "\0".join([self.kind, self.day.isoformat(), str(self.ledger), self.name, purpose])
        return custom(hashlib.sha256(_JOB_HASH_PREFIX + identity.encode()).digest())

    def derive_note_id(self, purpose: str) -> bytes:
        """Derive the id of a note. Each tenant has its own notes.

        The ids of transfers do not depend on the owner, so the bank and a tenant cannot both pay the same job.
        """
        return self.derive_key(f"{purpose}\0{self.owner}" if self.owner else purpose)

    def derive_mask(self, nth: int) -> bytes:
        """Return the XOR mask that turns an account's id into the id of its nth transfer in this job, counting
        from 0.
        """
        return self.derive_key(f"transfer {nth}")

    def derive_transfer_ids(self, accounts: IdArray) -> IdArray:
        """Return the id of each account's transfer: the account's id XOR a mask, so that no two accounts share an id.

        If an account appears several times, each occurrence has its own mask. The same list always gives the same ids.
        """
        nth = _count_occurrences(accounts)
        masks = as_ids(self.derive_mask(occurrence) for occurrence in range(int(nth.max(initial=0)) + 1))
        return accounts ^ masks[nth]


def build_transfer_rows(
    job: Job,
    accounts: IdArray,
    debits: IdArray,
    credits: IdArray,
    amounts: AmountArray,
    *,
    code: int = 0,
    reference: IdArray | None = None,
) -> Words:
    """Build one 128-byte row for a POST transfer per account of a batch job, as an array of shape (n, 16).

    `debits`, `credits` and `reference` have shape (n, 2), or (2,) if all rows share the value. The transfers take
    effect on the job's day.
    """
    rows = np.zeros((len(accounts), RECORD_WORDS), np.uint64)
    ids = job.derive_transfer_ids(accounts)
    for column, values in ((ID, ids), (DEBIT, debits), (CREDIT, credits), (AMOUNT, amounts)):
        rows[:, column : column + 2] = values
    if reference is not None:
        rows[:, REFERENCE : REFERENCE + 2] = reference
    rows[:, EFFECTIVE_AT] = ClosedDay(job.day.toordinal(), 0).date_ns
    rows[:, LEDGER] = job.ledger
    rows[:, LAST_WORD] = _LATE_POST_BITS | np.uint64(code)
    return rows


async def may_exempt(client: AsyncClient, rows: Words) -> bool:
    """Return whether the caller's roles allow the LIMIT_EXEMPT flag, which bypasses velocity limits, in the ledger of a
    job's transfers.

    The check sends a transfer without an id, which is checked against the roles but is invalid and never logged.
    """
    probe = rows[:1].copy()
    probe[:, ID : ID + 2] = probe[:, REFERENCE : REFERENCE + 2] = 0
    probe[:, LAST_WORD] |= LIMIT_EXEMPT_BIT
    try:
        response = await client.post_batch(probe.tobytes())
    except NotAllowed:
        return False
    return not any(isinstance(fault, NotAllowed) for fault in response.faults.values())


async def find_limited_account(client: AsyncClient, rows: Words) -> bytes | None:
    """Return an account with a velocity limit that applies to one of a job's transfers, shape (n, 16), or None."""
    for column, side in (DEBIT, "debit_limits"), (CREDIT, "credit_limits"):
        ids = np.unique(np.ascontiguousarray(rows[:, column : column + 2]).view("V16").reshape(-1))
        for start in range(0, len(ids), IDS_PER_READ_MAX):
            part: list[bytes] = ids[start : start + IDS_PER_READ_MAX].tolist()
            for id, account in zip(part, await client.accounts(part), strict=True):
                if any(limit is not None for limit in getattr(account, side, None) or ()):
                    return id
    return None


async def with_exemption(client: AsyncClient, rows: Words, *, is_exempt: bool) -> Words:
    """Return a job's transfer rows, shape (n, 16), with the LIMIT_EXEMPT flag set according to `is_exempt`.

    The flag bypasses velocity limits. It is part of a transfer's identity, and an earlier run of the job may have set
    it differently. A transfer that is posted or undecided therefore keeps its stored flag, so that it is replayed. It
    also keeps its value date, which a lock may have moved since. A refused transfer gets a new id from
    `derive_retry_id`.
    """
    rows, exempt = rows.copy(), np.full(len(rows), is_exempt)
    for start in range(0, len(rows), IDS_PER_READ_MAX):
        pending_indexes = list(range(start, min(start + IDS_PER_READ_MAX, len(rows))))
        while pending_indexes:
            ids, refused_indexes = [rows[index, ID : ID + 2].tobytes() for index in pending_indexes], []
            for index, id, stored_transfer in zip(pending_indexes, ids, await client.transfers(ids), strict=True):
                if stored_transfer is None:
                    continue
                if stored_transfer.chain_state is ChainState.OPEN or 1 <= stored_transfer.outcome <= TOOK_EFFECT_MAX:
                    exempt[index] = bool(stored_transfer.transfer.flags & Flag.LIMIT_EXEMPT)
                    rows[index, EFFECTIVE_AT] = time_ns(stored_transfer.transfer.effective_at, "effective_at")
                else:
                    rows[index, ID : ID + 2] = as_ids([derive_retry_id(id)])[0]
                    refused_indexes.append(index)
            pending_indexes = refused_indexes
    rows[:, LAST_WORD] = np.where(exempt, rows[:, LAST_WORD] | LIMIT_EXEMPT_BIT, rows[:, LAST_WORD] & ~LIMIT_EXEMPT_BIT)
    return rows


async def read_all[T](read: Callable[[Sequence[bytes]], Awaitable[Sequence[T]]], ids: Sequence[bytes]) -> list[T]:
    """Call a client's bulk read in as many batches as the ids need, and return the results in order."""
    return [result for batch in batched(ids, IDS_PER_READ_MAX, strict=False) for result in await read(batch)]


def as_ids(ids: Iterable[bytes]) -> IdArray:
    """Convert 16-byte ids to an array of shape (n, 2)."""
    return np.frombuffer(b"".join(ids), "<u8").reshape(-1, 2)


def as_amounts(amounts: Iterable[int]) -> AmountArray:
    """Convert amounts to an array of shape (n, 2). Raise `OverflowError` for an amount outside 0 to 2^128 - 1."""
    return np.frombuffer(b"".join(amount.to_bytes(ID_BYTES, "little") for amount in amounts), "<u8").reshape(-1, 2)


def is_refused(stored: StoredTransfer) -> bool:
    """Return whether a transfer was refused, rather than posted or still undecided."""
    return stored.outcome > TOOK_EFFECT_MAX and stored.chain_state is not ChainState.OPEN


def is_reversed(stored: StoredTransfer) -> bool:
    """Return whether a transfer moved money, and all of it has been reversed."""
    return 0 < stored.moved == stored.reversed


def derive_retry_id(id: bytes) -> bytes:
    """Return the id for retrying a transfer that was refused under `id`, because a refusal is permanent for its id.

    The new id depends only on `id`, so concurrent retries use the same id and only one of them posts.
    """
    return custom(hashlib.sha256(_RETRY_HASH_PREFIX + id).digest())


def _count_occurrences(accounts: IdArray) -> npt.NDArray[np.intp]:
    """Return, for each account id in the array, how many times it appears earlier in the array. Shape (n,)."""
    order = np.lexsort((accounts[:, 1], accounts[:, 0]))  # The sort is stable.
    sorted_accounts = accounts[order]
    indexes = np.arange(len(accounts))
    is_run_start = np.concatenate([[True], (sorted_accounts[1:] != sorted_accounts[:-1]).any(axis=1)])[: len(accounts)]
    occurrences = np.empty(len(accounts), np.intp)
    occurrences[order] = indexes - np.maximum.accumulate(np.where(is_run_start, indexes, 0))
    return occurrences
