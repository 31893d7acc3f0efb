"""A client program that forks between posts, as gunicorn and Celery do.

Usage: `python -m tests.support.clients.forking_caller ADDRESS HOW`. `HOW` selects the client that is open during the
fork: `client` (with threads posting concurrently) or `async-client`.

For each post, the program prints the caller and the outcome or fault reason.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from typing import Never

from postingengine import AsyncClient, Client, Fault, Flag, new_id

TIMEOUT_S = 30.0
THREADS, POSTS_EACH, FORKS = 4, 50, 3
DEBIT, CREDIT = bytes([1]) * 16, bytes([2]) * 16


def post(who: str, client: Client) -> None:
    try:
        said = client.post(DEBIT, CREDIT, 1, ledger=1, timeout_s=TIMEOUT_S).outcome.name
    except Fault as fault:
        said = fault.reason or type(fault).__name__
    os.write(1, f"{who} {said}\n".encode())


def in_a_child(address: str, before: Client, end: Callable[[int], Never]) -> None:
    child = os.fork()
    if not child:
        post("before", before)
        with Client(address) as new:
            post("new", new)
        end(0)
    os.waitpid(child, 0)


def fork_beside_threads(address: str) -> None:
    client = Client(address)
    post("parent", client)
    threads = [
        threading.Thread(target=lambda: [post("thread", client) for _ in range(POSTS_EACH)]) for _ in range(THREADS)
    ]
    for thread in threads:
        thread.start()
    for _ in range(FORKS):
        in_a_child(address, client, sys.exit)
    for thread in threads:
        thread.join()
    post("parent", client)


async def fork_beside_an_open_async_client(address: str) -> None:
    async with AsyncClient(address) as client:
        assert (await client.post(DEBIT, CREDIT, 1, ledger=1, id=new_id(), flags=Flag.NONE)).posted
        in_a_child(address, Client(address), os._exit)
        assert (await client.post(DEBIT, CREDIT, 1, ledger=1)).posted


if __name__ == "__main__":
    if sys.argv[2] == "client":
        fork_beside_threads(sys.argv[1])
    else:
        asyncio.run(fork_beside_an_open_async_client(sys.argv[1]))
