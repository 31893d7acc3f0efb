"""A fault that floods the cluster with more transfers than its queues can hold.

The flood has its own client and accounts, and stays out of the history. The recorded workload thus shows how other
callers fare meanwhile.
"""

import asyncio
import random
import secrets
from collections import Counter
from collections.abc import Callable
from typing import Final

from chaos.fault_injection.injector import CLUSTER_SCOPE, FaultContext, InjectableFault
from chaos.fault_injection.kinds import OVERLOAD
from postingengine import Account, AsyncClient, Fault, Transfer, new_id
from postingengine.common.rows import RECORD_BYTES
from postingengine.common.transfers import pack_transfer

ACCOUNT_COUNT: Final = 64
BATCH_SIZES: Final = (8190, 256) * 96
"""The batch size of each concurrent caller. The large batches exceed a leader's default queue of 64 MiB. The small
batches have the same priority as single payments.
"""
TIMEOUT_S: Final = 10.0
PAUSE_S: Final = 0.005
"""The time between two callers' starts, which lets the recorded workload use the event loop."""
REJECTION_PAUSE_S: Final = 0.5
ID_TIME_BYTES: Final = 6
ID_RANDOM_BYTES: Final = 8
"""An id consists of a time, random bytes that identify the batch, and two bytes for the index in the batch."""


def build_overload_fault(connect: Callable[[], AsyncClient], ledger: str, rng: random.Random) -> InjectableFault:
    """Return a fault that posts batches in the ledger with the code `ledger`, through a new client from `connect`."""

    async def flood(context: FaultContext) -> str:
        counts = Counter[str]()
        async with connect() as client:
            try:
                template = await _prepare_batch(client, ledger, rng)
            except Fault as fault:
                return f"the accounts for the overload could not be created: {fault}"
            async with asyncio.TaskGroup() as group:
                callers = [
                    group.create_task(_post_batches(client, template[: size * RECORD_BYTES], index * PAUSE_S, counts))
                    for index, size in enumerate(BATCH_SIZES)
                ]
                await context.sleep(context.duration_s)
                for caller in callers:
                    caller.cancel()
        context.remark(f"{counts['sent']} transfers sent, {counts['answered']} answered")
        return ""

    return InjectableFault(OVERLOAD, "", CLUSTER_SCOPE, flood)


async def _prepare_batch(client: AsyncClient, ledger: str, rng: random.Random) -> memoryview:
    """Create accounts, and return packed transfers between them whose ids count from 1. Raises `Fault`."""
    ids = [new_id().bytes for _ in range(ACCOUNT_COUNT)]
    (await client.create_accounts([Account(id, ledger) for id in ids], timeout_s=TIMEOUT_S)).results()
    ledger_number = (await client.account(ids[0], timeout_s=TIMEOUT_S)).ledger
    pairs = (rng.sample(ids, 2) for _ in range(max(BATCH_SIZES)))
    transfers = (
        Transfer(debit, credit, 1, ledger_number, id=index.to_bytes(16))
        for index, (debit, credit) in enumerate(pairs, 1)
    )
    return memoryview(b"".join(pack_transfer(transfer, 1) for transfer in transfers))


async def _post_batches(client: AsyncClient, template: memoryview, delay_s: float, counts: Counter[str]) -> None:
    """Post the template under new ids again and again, until the task is cancelled."""
    size = len(template) // RECORD_BYTES
    await asyncio.sleep(delay_s)
    while True:
        batch = bytearray(template)
        for offset, byte in enumerate(new_id().bytes[:ID_TIME_BYTES] + secrets.token_bytes(ID_RANDOM_BYTES)):
            batch[offset::RECORD_BYTES] = byte.to_bytes() * size
        counts["sent"] += size
        try:
            fault_count = len((await client.post_batch(batch, timeout_s=TIMEOUT_S)).faults)
        except Fault:
            fault_count = size
        counts["answered"] += size - fault_count
        await asyncio.sleep(REJECTION_PAUSE_S if fault_count else 0)
