"""Sends everyday posts and reads to a new cluster: `python first_requests.py ADDRESS`.

It imports nothing but the client, and then writes `first request` to the file `FIRST_USE_LOG`.
"""

import asyncio
import os
import sys
import time
from pathlib import Path

from postingengine import Account, AsyncClient, Client, Transfer, id_of_name

ACCOUNTS = [id_of_name(f"wallet:{number}") for number in range(16)]
PAIRS = list(zip(ACCOUNTS, [*ACCOUNTS[1:], ACCOUNTS[0]], strict=True))
ROUNDS = 3
"""Enough for a client to open its direct connections."""
TIMEOUT_S = 60


async def use_wallet(client, debit, credit):
    paid = await client.post(debit, credit, 5, ledger="EUR", description="coffee", metadata={"a": "b"}, balances=True)
    hold = await client.reserve(debit, credit, 5, ledger="EUR", expires_after_s=3600)
    results = [
        paid,
        await client.post(debit, credit, 5, ledger="EUR", description="coffee", metadata={"a": "b"}, id=paid.id),
        await client.commit(hold.id, debit, credit, 4, ledger="EUR"),
        await client.reverse(paid.id),
        *await client.post_chain([Transfer(debit, credit, 2, "EUR"), Transfer(credit, debit, 1, "EUR")]),
    ]
    assert all(result.posted for result in results), results
    assert not (await client.post(debit, id_of_name("unknown"), 1, ledger="EUR")).posted
    await client.balance(debit)
    await client.account(debit)
    await client.balance_at(debit, time.time_ns() - 10**9)
    assert (await client.transfers([paid.id]))[0]
    assert [page async for page in client.transfer_pages(account=debit, newest_first=True)]
    assert [entry async for entry in client.statement(debit)]


async def use_async_client(address):
    async with AsyncClient(address, timeout_s=TIMEOUT_S) as client:
        (await client.create_accounts([Account(account, "EUR") for account in ACCOUNTS])).results()
        await asyncio.gather(*(use_wallet(client, *pair) for pair in PAIRS))
        for _ in range(ROUNDS):
            await asyncio.gather(*(client.post(*pair, 1, ledger="EUR") for pair in PAIRS * 16))
            await use_wallet(client, *PAIRS[0])
        for repeats in (6, 128):
            (await client.post_batch([Transfer(*pair, 1, "EUR") for pair in PAIRS * repeats])).results()


def use_blocking_client(address):
    with Client(address, timeout_s=TIMEOUT_S) as client:
        for debit, credit in PAIRS * ROUNDS:
            assert client.post(debit, credit, 1, ledger="EUR").posted
            client.balance(debit)


if __name__ == "__main__":
    with Path(os.environ["FIRST_USE_LOG"]).open("ab") as log:
        log.write(b"first request\n")
    asyncio.run(use_async_client(sys.argv[1]))
    use_blocking_client(sys.argv[1])
