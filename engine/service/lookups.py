"""Reads stored state for write requests: the outcomes of retries, and the facts from which a router plans transfers."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np

from engine.core.accounts.controls import HAS_BALANCE_MAX, STATUS_WORD
from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import FLAGS_WORD, Words
from engine.messages.batch import require_count
from engine.rpc.faults import CallFailed, Reason, deadline_passed, invalid
from engine.service.callers import require_epoch
from engine.service.pipeline.write import Caller, MustWait
from engine.service.replica import Replica
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cross_group.original_lookup import NEEDS_PROBE, ORIGINAL, look_up_originals

INLINE_ROWS_MAX: Final = 256
"""The largest lookup that may run on the event loop."""
UNKNOWN_FLAGS: Final = 0xFFFF_FFFF
_DEADLINE_PASSED: Final = deadline_passed("the deadline passed before the stored state was read; retry")


def is_probably_stored(replica: Replica, row: Words) -> bool:
    """Guess, without waiting, whether the id of one transfer, shape (1, 16), is stored. Either result may be wrong."""
    return replica.applier.check_at_once(
        lambda: not replica.machine.loader.ids.is_certainly_new(row.copy(), np.empty(1, np.uint64))
    )


async def run_lookup[T](
    replica: Replica, job: Callable[[], T], row_count: int, caller: Caller, deadline_s: float, *, is_linearizable: bool
) -> T:
    """Run a job that reads about `row_count` rows. Raises `CallFailed`, or `MustWait` if it needs cold storage."""
    if caller.never_waits:
        job = partial(_run_without_fetching, job)
    try:
        async with asyncio.timeout_at(deadline_s):
            if is_linearizable:
                await replica.barrier()
            return await replica.applier.run(job, is_short=row_count <= INLINE_ROWS_MAX)
    except TimeoutError:
        raise CallFailed(_DEADLINE_PASSED) from None


def _run_without_fetching[T](job: Callable[[], T]) -> T:
    try:
        with limit_fetching({}):
            return job()
    except ChunksMissing:
        raise MustWait from None


async def read_originals(replica: Replica, payload: bytes, caller: Caller, deadline_s: float) -> bytes:
    """Return an encoded `ORIGINAL` for each id in `payload`. Raises `CallFailed`.

    Transfers that have taken effect need no read barrier, because only a cutover can change their description.
    A sender that has missed a cutover gets PLACEMENT_STALE, because an original that is missing here may have run in
    the new group, which that sender would not ask.
    """
    ids = _parse_ids(payload)
    look_up = partial(
        run_lookup, replica, lambda: look_up_originals(replica.machine.loader, ids), len(ids), caller, deadline_s
    )
    try:
        if caller.epoch == replica.placement_epoch:
            originals, are_final = await look_up(is_linearizable=False)
            if are_final:
                return originals.tobytes()
        originals, _ = await look_up(is_linearizable=True)
        if caller.epoch is not None:
            require_epoch(caller.epoch, replica)
    except MustWait:
        originals = np.zeros(len(ids), ORIGINAL)
        originals["status"] = NEEDS_PROBE
    return originals.tobytes()


async def read_account_flags(replica: Replica, payload: bytes, caller: Caller, deadline_s: float) -> bytes:
    """Return the flags of each account in `payload` as a u32, or `UNKNOWN_FLAGS` unless this group is its home.

    A maximum balance is reported as a velocity limit on credits, as in `add_balance_maxima`, because routers of every
    release plan for that flag.
    """
    ids = _parse_ids(payload)

    def read() -> bytes:
        ledger_state = replica.machine.ledger_state
        rows = ledger_state.locate_accounts(ids)
        flags = ledger_state.tables.accounts[rows, FLAGS_WORD].astype("<u4") >> 16
        flags[ledger_state.tables.controls[rows, STATUS_WORD] & np.uint64(HAS_BALANCE_MAX) != 0] |= VELOCITY_FLAGS[1]
        flags[(rows < 0) | ~ledger_state.mask_home_accounts(ids)] = UNKNOWN_FLAGS
        return bytes(flags.data)

    return await run_lookup(replica, read, len(ids), caller, deadline_s, is_linearizable=True)


def _parse_ids(payload: bytes) -> Words:
    if len(payload) % ID_BYTES:
        message = (
            f"a lookup needs ids of {ID_BYTES} bytes; got {len(payload)} bytes in total; check that all servers run "
            "the same release"
        )
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="payload"))
    require_count(len(payload) // ID_BYTES, "payload")
    return np.frombuffer(bytearray(payload), np.uint64).reshape(-1, 2)
