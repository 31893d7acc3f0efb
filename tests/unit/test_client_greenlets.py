"""Programs whose threads are greenlets, as `gunicorn -k gevent` and `celery -P eventlet` make them."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from importlib.util import find_spec

import pytest

from tests.client_fakes import FakePosting, ServingStreams

WAIT_S_MAX = 60.0
PATCHES = {"gevent": "from gevent import monkey; monkey.patch_all()", "eventlet": "eventlet.monkey_patch()"}
PROGRAM = """
import asyncio, os, sys, threading, warnings
warnings.simplefilter("ignore")
{before}
from postingengine import Client

client = Client(sys.argv[1], timeout_s=30)
{behind}

def work():
    known = len(client.ledgers())
    print(client.post(bytes(15) + b"1", bytes(15) + b"2", known, ledger=1).outcome.name, flush=True)

threads = [threading.Thread(target=work) for _ in range(5)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
with Client(sys.argv[1], timeout_s=30) as second:
    print(len(second.ledgers()), flush=True)
print(asyncio._get_running_loop(), flush=True)  # by which Django tells whether it may ask its database
child = os.fork()
if not child:
    print(len(client.ledgers()), flush=True)
client.close()
if child:
    os.waitpid(child, 0)
"""


@pytest.mark.parametrize(
    ("library", "when"),
    [
        ("gevent", "behind"),  # as with gunicorn's --preload
        pytest.param("gevent", "before", marks=pytest.mark.long),
        pytest.param("eventlet", "before", marks=pytest.mark.long),
    ],
)
async def test_reads_and_posts_of_greenlets_are_answered_also_behind_a_fork(library: str, when: str) -> None:
    if find_spec(library) is None:  # to import it would patch this process
        pytest.skip(f"{library} is not installed: `make setup` does it")
    patched = PROGRAM.format_map({"before": "", "behind": "", when: f"import {library}; {PATCHES[library]}"})
    async with ServingStreams(FakePosting()) as server, asyncio.timeout(WAIT_S_MAX):
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-c", patched, server.address, stdout=PIPE, stderr=PIPE
        )
        try:
            said, complaints = await program.communicate()
        except BaseException:
            program.kill()
            raise
    assert (program.returncode, said.decode().split()) == (0, [*["POSTED"] * 5, "3", "None", "3"]), complaints.decode()
