"""Tests that a two-group cluster with TLS posts, replicates and survives process crashes."""

import os
import signal
import subprocess
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import pytest

from engine.config import load_config
from engine.rpc.tls.certificates import AUTHORITY_FILE, certificate_paths, client_name
from operations.common.cluster_file import FILE_NAME
from operations.local_cluster.certificates import AUTHORITY_KEY, build_client_specs, issue_certificates
from operations.local_cluster.up_state import LOGS_FOLDER
from postingengine import Account, Client, Fault, new_id
from postingengine.testing import Engine, executable
from tests.support.security.secure_cluster import Shown

pytestmark = pytest.mark.long

TRANSFERS = 20
ACCOUNTS = 8


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with Engine(groups=2, replicas=3, secure=True) as running:
        yield running


def test_tls_cluster_keeps_posting_after_any_process_is_killed(engine: Engine) -> None:
    client, ledger = engine.client(timeout_s=60), engine.ledger("EUR")
    accounts = [new_id() for _ in range(ACCOUNTS)]
    for account in accounts:
        client.create_account(Account(account, ledger=ledger))
    expected = dict.fromkeys(accounts, 0)
    # Replicas a of both groups, then b, then c: some of them lead.
    for process in (None, *(one for first in range(3) for one in engine.node_process_ids[first::3])):
        if process is not None:
            os.kill(process, signal.SIGKILL)
        for number in range(1, 1 + TRANSFERS):
            debit, credit = accounts[number % ACCOUNTS], accounts[(number + 1) % ACCOUNTS]
            assert client.post(debit, credit, number, ledger=ledger).posted
            expected[debit] -= number
            expected[credit] += number
    assert {account: client.balance(account).posted for account in accounts} == expected


def test_expired_client_certificate_is_logged_only_once(engine: Engine, tmp_path: Path) -> None:
    made = engine.certificates["ca"].parent
    for name in (AUTHORITY_FILE, AUTHORITY_KEY):
        (tmp_path / name).write_bytes((made / name).read_bytes())
    issue_certificates(tmp_path, load_config(made.parent / FILE_NAME).cluster_id, build_client_specs(["shop"]), 0)
    expired = Shown(tmp_path / AUTHORITY_FILE, *certificate_paths(tmp_path, client_name("shop"))).credentials
    for _ in range(3):
        with Client(engine.address, credentials=expired, timeout_s=0.5) as late, pytest.raises(Fault, match="hung up"):
            late.ledgers()
    logged = (made.parent / LOGS_FOLDER / "router-0.log").read_text()
    assert logged.count("a connection was refused: its certificate has expired") == 1
    assert "Handshake failed" not in logged


def test_cli_reports_an_untrusted_server_certificate_in_one_line(engine: Engine, tmp_path: Path) -> None:
    issue_certificates(tmp_path, "a" * 32, build_client_specs(["shop"]), 1)
    shown = zip(
        ("--ca", "--cert", "--key"),
        (tmp_path / AUTHORITY_FILE, *certificate_paths(tmp_path, "client/shop")),
        strict=True,
    )
    asked = [executable(), "ledgers", "--server", engine.address, "--deadline", "1", *chain.from_iterable(shown)]
    done = subprocess.run(asked, capture_output=True, text=True, timeout=60, check=False)
    (line,) = done.stderr.splitlines()
    assert line.endswith("cannot be trusted: its certificate is not signed by a trusted CA")


def test_plaintext_client_cannot_call_a_tls_cluster(engine: Engine) -> None:
    with Client(engine.address, timeout_s=1) as plain, pytest.raises(Fault):
        plain.ledgers()
