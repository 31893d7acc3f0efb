"""Tests that a client works after a fork, as with gunicorn --preload or Celery, and across successive event loops."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections import Counter

import pytest

from postingengine import AsyncClient, Client
from tests.support.clients.fakes import FakePosting, ServingStreams
from tests.support.clients.forking_caller import CREDIT, DEBIT, FORKS, POSTS_EACH, THREADS

WAIT_S_MAX = 60.0


async def posts_of(how: str) -> tuple[Counter[str], FakePosting]:
    """Run the program that forks; return its lines, counted, and what it posted to."""
    fake = FakePosting()
    async with ServingStreams(fake) as server, asyncio.timeout(WAIT_S_MAX):
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.support.clients.forking_caller", server.address, how, stdout=PIPE, stderr=PIPE
        )
        try:
            said, complaints = await program.communicate()
        except BaseException:
            program.kill()
            raise
    assert program.returncode == 0
    assert b"Traceback" not in complaints and b"destroyed" not in complaints, complaints.decode()
    return Counter(said.decode().splitlines()), fake


@pytest.mark.long
async def test_client_works_in_parent_and_child_after_fork_without_double_posting() -> None:
    posts, fake = await posts_of("client")
    assert posts == {
        "parent POSTED": 2,
        "thread POSTED": THREADS * POSTS_EACH,
        "before POSTED": FORKS,
        "new POSTED": FORKS,
    }
    assert len(fake.stored) == posts.total()


async def test_read_your_writes_index_survives_a_fork() -> None:
    async with ServingStreams(FakePosting()) as server:
        client = Client(server.address)
        await asyncio.to_thread(client.post, DEBIT, CREDIT, 1, ledger=1, timeout_s=WAIT_S_MAX)
        client.begin_anew()  # as behind a fork
        await asyncio.to_thread(client.ledgers, timeout_s=WAIT_S_MAX)
        assert client._client.seen_log_indexes == {0: 1}
        await asyncio.to_thread(client.close)


async def test_child_fails_fast_if_forked_while_an_async_client_is_open() -> None:
    posts, fake = await posts_of("async-client")
    assert posts == {"before FORKED": 1, "new FORKED": 1}
    assert len(fake.stored) == 2


def test_async_client_rejects_use_from_a_second_event_loop() -> None:
    client = AsyncClient("127.0.0.1:1", timeout_s=0.01)

    async def use() -> None:
        async with client:
            pass

    async def post() -> None:
        await client.post(DEBIT, CREDIT, 1, ledger=1)

    asyncio.run(use())
    for again in (use, post):
        with pytest.raises(RuntimeError, match="make one in each loop"):
            asyncio.run(again())
