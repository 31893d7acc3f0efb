"""The transfers of a job as rows of 128 bytes, whose ids follow from what they are: asked again, they are known."""

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import date
from typing import Final, NamedTuple, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from engine.core.business_days import ClosedDay
from engine.core.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    ID,
    KIND_SHIFT,
    LAST,
    LEDGER,
    LIMIT_EXEMPT_BIT,
    RECORD_WORDS,
    REFERENCE,
    Flag,
    Kind,
    Words,
)
from postingengine import AsyncClient, NotAllowed
from postingengine.ids import ID_BYTES, custom
from postingengine.results import TOOK_EFFECT_MAX
from postingengine.statements import ChainState

Ids: TypeAlias = npt.NDArray[np.uint64]
"""Shape (n, 2): 16 bytes each, as two little-endian words."""
Amounts: TypeAlias = npt.NDArray[np.uint64]
"""Shape (n, 2): minor units, lower and upper half."""

T = TypeVar("T")

READ_AT_ONCE: Final = 8190
"""Transfers, or accounts."""
_JOB: Final = b"posting-engine job\0"
_AGAIN: Final = b"posting-engine another try\0"
_POST: Final = np.uint64(Kind.POST) << KIND_SHIFT | np.uint64(Flag.LATE) << FLAGS_SHIFT
"""A job that is started again on the next day goes on although its own day may be closed by then."""


class Job(NamedTuple):
    """What is run once: ids follow from it."""

    kind: str
    """Such as payroll."""
    day: date
    ledger: int
    name: str = ""
    """Tells it from another one of the same kind and day."""
    period: str = ""
    """What it is of, for people; if left out, its day."""

    def __str__(self) -> str:
        """Name it for people."""
        named = f"{self.kind} {self.name}" if self.name else self.kind
        return f"{named} of {self.period or self.day}"

    def key(self, what: str) -> bytes:
        """Return 16 bytes that belong to `what` of this job alone."""
        words = "\0".join([self.kind, self.day.isoformat(), str(self.ledger), self.name, what])
        return custom(hashlib.sha256(_JOB + words.encode()).digest())

    def mask(self, nth: int) -> bytes:
        """Return what lies over an account's id in that of its nth transfer, from 0 on."""
        return self.key(f"transfer {nth}")

    def ids(self, accounts: Ids) -> Ids:
        """Return the id of each account's transfer. Where an account is there several times, its place among these
        counts: the same list gives the same ids.

        The account's own id with a mask over it: no two accounts share one.
        """
        nth = _nth(accounts)
        masks = as_ids(self.mask(number) for number in range(int(nth.max(initial=0)) + 1))
        return accounts ^ masks[nth]


def transfers(
    job: Job,
    accounts: Ids,
    debits: Ids,
    credits: Ids,
    amounts: Amounts,
    *,
    code: int = 0,
    reference: Ids | None = None,
    is_dated: bool = True,
) -> Words:
    """Return a POST for each account that a job is about: shape (n, 16).

    debits, credits: shape (n, 2), or (2,) where it is always the same account. reference: likewise. is_dated: on the
    job's day; else they take effect when they are booked.
    """
    rows = np.zeros((len(accounts), RECORD_WORDS), np.uint64)
    for at, values in ((ID, job.ids(accounts)), (DEBIT, debits), (CREDIT, credits), (AMOUNT, amounts)):
        rows[:, at : at + 2] = values
    if reference is not None:
        rows[:, REFERENCE : REFERENCE + 2] = reference
    if is_dated:
        rows[:, EFFECTIVE_AT] = ClosedDay(job.day.toordinal(), 0).date_ns
    rows[:, LEDGER] = job.ledger
    rows[:, LAST] = _POST | np.uint64(code)
    return rows


async def may_exempt(client: AsyncClient, rows: Words) -> bool:
    """Return whether the caller's roles allow LIMIT_EXEMPT in the ledger of a job's rows.

    The probe is a transfer without an id, which is checked against the roles but is invalid and never logged.
    """
    probe = rows[:1].copy()
    probe[:, ID : ID + 2] = probe[:, REFERENCE : REFERENCE + 2] = 0
    probe[:, LAST] |= LIMIT_EXEMPT_BIT
    try:
        answer = await client.post_batch(probe.tobytes())
    except NotAllowed:
        return False
    return not any(isinstance(fault, NotAllowed) for fault in answer.faults.values())


async def with_exemption(client: AsyncClient, rows: Words, *, is_exempt: bool) -> Words:
    """Return a job's rows, shape (n, 16), with LIMIT_EXEMPT set or cleared on those that are still to be posted.

    The flag is part of a transfer's identity, and an earlier run may have chosen differently. A transfer that is posted
    or undecided therefore keeps its stored flag, so that it is replayed. A refused transfer moves on to its next id.
    """
    rows, exempt = rows.copy(), np.full(len(rows), is_exempt)
    for start in range(0, len(rows), READ_AT_ONCE):
        pending = list(range(start, min(start + READ_AT_ONCE, len(rows))))
        while pending:
            ids, refused = [rows[index, ID : ID + 2].tobytes() for index in pending], []
            for index, id, stored in zip(pending, ids, await client.transfers(ids), strict=True):
                if stored is None:
                    continue
                if stored.chain_state is ChainState.OPEN or 1 <= stored.outcome <= TOOK_EFFECT_MAX:
                    exempt[index] = bool(stored.transfer.flags & Flag.LIMIT_EXEMPT)
                else:
                    rows[index, ID : ID + 2] = as_ids([another_try(id)])[0]
                    refused.append(index)
            pending = refused
    rows[:, LAST] = np.where(exempt, rows[:, LAST] | LIMIT_EXEMPT_BIT, rows[:, LAST] & ~LIMIT_EXEMPT_BIT)
    return rows


async def read_all(read: Callable[[Sequence[bytes]], Awaitable[Sequence[T]]], ids: Sequence[bytes]) -> list[T]:
    """Return what a client reads of any number of ids, in their order."""
    return [one for start in range(0, len(ids), READ_AT_ONCE) for one in await read(ids[start : start + READ_AT_ONCE])]


def as_ids(ids: Iterable[bytes]) -> Ids:
    """Return ids of 16 bytes as an array."""
    return np.frombuffer(b"".join(ids), "<u8").reshape(-1, 2)


def as_amounts(amounts: Iterable[int]) -> Amounts:
    """Return amounts from 0 to 2^128 - 1 as an array; raises OverflowError for others."""
    return np.frombuffer(b"".join(one.to_bytes(ID_BYTES, "little") for one in amounts), "<u8").reshape(-1, 2)


def another_try(id: bytes) -> bytes:
    """Return the id under which to post again what was refused under `id`: that stays refused for ever.

    It follows from `id` alone. So all who try again meet there, and one of them is first.
    """
    return custom(hashlib.sha256(_AGAIN + id).digest())


def _nth(accounts: Ids) -> npt.NDArray[np.intp]:
    """Return how often each account came before, shape (n,)."""
    order = np.lexsort((accounts[:, 1], accounts[:, 0]))  # stable: equal ones stay in their order
    ordered = accounts[order]
    places = np.arange(len(accounts))
    begins = np.concatenate([[True], (ordered[1:] != ordered[:-1]).any(axis=1)])[: len(accounts)]
    found = np.empty(len(accounts), np.intp)
    found[order] = places - np.maximum.accumulate(np.where(begins, places, 0))
    return found
