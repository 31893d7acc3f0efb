"""Tests the client in programs that use greenlets, such as `gunicorn -k gevent` and `celery -P eventlet`."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from importlib.util import find_spec
from pathlib import Path

import grpc
import pytest

from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, router_name
from operations.local_cluster.certificates import CertificateSpec, issue_certificates
from tests.support.clients.fakes import FakePosting, ServingStreams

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
async def test_reads_and_posts_work_under_greenlets_even_after_a_fork(library: str, when: str) -> None:
    if find_spec(library) is None:  # to import it would patch this process
        pytest.skip(f"{library} is not installed: `make setup` does it")
    patched = PROGRAM.format_map({"before": "", "behind": "", when: f"import {library}; {PATCHES[library]}"})
    async with ServingStreams(FakePosting()) as server:
        assert await output_of(patched, server.address) == [*["POSTED"] * 5, "3", "None", "3"]


async def output_of(source: str, *arguments: str) -> list[str]:
    """Run a Python program that must succeed, and return the words that it printed."""
    program = await asyncio.create_subprocess_exec(sys.executable, "-c", source, *arguments, stdout=PIPE, stderr=PIPE)
    try:
        output, errors = await asyncio.wait_for(program.communicate(), WAIT_S_MAX)
    except BaseException:
        program.kill()
        raise
    assert program.returncode == 0, errors.decode()
    return output.decode().split()


TOKEN_PROGRAM = """
import os, queue, sys, threading
from postingengine import Client, token_credentials

requests = queue.Queue()

def identity_provider():
    while True:
        requests.get().put("token")

def fetch_token():
    response = queue.Queue()
    requests.put(response)
    return response.get()

threading.Thread(target=identity_provider, daemon=True).start()
with Client(sys.argv[1], credentials=token_credentials(fetch_token, sys.argv[2]), timeout_s=20) as client:
    print(client.post(1, 2, 5, ledger=1).outcome.name)
    open_files = len(os.listdir("/dev/fd"))
    print(sum(len(client.ledgers()) for _ in range(10)), len(os.listdir("/dev/fd")) - open_files)
"""


@pytest.mark.long
@pytest.mark.parametrize("library", PATCHES)
async def test_token_callback_can_wait_for_another_greenlet_without_deadlocking_the_client(
    library: str, tmp_path: Path
) -> None:
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed: `make setup` does it")
    issue_certificates(tmp_path, "a" * 32, [CertificateSpec(router_name(0), ("127.0.0.1",))], 1)
    certificate, key = (path.read_bytes() for path in certificate_paths(tmp_path, router_name(0)))
    server = ServingStreams(FakePosting())
    port = server.server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, certificate)]))
    source = f"import {library}; {PATCHES[library]}\n{TOKEN_PROGRAM}"
    async with server:
        assert await output_of(source, f"127.0.0.1:{port}", str(tmp_path / AUTHORITY_FILE)) == ["POSTED", "30", "0"]


@pytest.mark.long
async def test_client_works_under_eventlet_without_the_threading_internals_removed_in_python_3_13() -> None:
    if find_spec("eventlet") is None:
        pytest.skip("eventlet is not installed: `make setup` does it")
    source = """
import eventlet, sys
eventlet.monkey_patch()
vars(eventlet.patcher.original("threading")).pop("_start_new_thread", None)
from postingengine import Client
with Client(sys.argv[1], timeout_s=30) as client:
    print(len(client.ledgers()))
"""
    async with ServingStreams(FakePosting()) as server:
        assert await output_of(source, server.address) == ["3"]
