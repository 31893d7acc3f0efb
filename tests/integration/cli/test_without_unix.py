"""Tests that the Python client and the commands that only call a cluster use nothing that Windows lacks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cli.main import WINDOWS_COMMANDS
from engine.exit_codes import ExitCode
from postingengine import id_of_name
from postingengine.testing import START_S_MAX, Engine
from tests.support.paths import ROOT

PAYMENT = [
    "accounts create name:bank --ledger EUR",
    "accounts create name:alice --ledger EUR",
    "post name:bank name:alice 12.50 --ledger EUR --id name:pay",
    "refund 2.50 name:pay",
    "balance name:alice",
    "statement name:alice",
    "transfer name:pay",
    "transfers --account name:alice",
    "totals",
    "holds name:alice",
    "audit",
    "describe",
    "settings",
]


@pytest.mark.long
def test_commands_make_a_payment_and_the_others_say_what_they_need(tmp_path: Path) -> None:
    (key_file := tmp_path / "key.pem").write_text("Windows reports every file as readable for all users.")
    key_file.chmod(0o666)
    commands = ["--help", *(f"{name} --help" for name in sorted(WINDOWS_COMMANDS)), *PAYMENT]
    with Engine() as engine:
        process = subprocess.run(
            [sys.executable, "-m", "tests.support.processes.windows", key_file, *commands, "up --groups 2"],
            cwd=ROOT,
            env=os.environ | {"POSTING_ENGINE_SERVER": engine.address},
            capture_output=True,
            text=True,
            timeout=START_S_MAX,
            check=False,
        )
        exits = [line for line in process.stdout.splitlines() if line.startswith("exit ")]
        expected = [*(f"exit 0: {command}" for command in commands), f"exit {ExitCode.USAGE:d}: up --groups 2"]
        assert exits == expected, process.stderr
        assert engine.client().balance(id_of_name("alice")).posted == 1000
    assert "the command `up` needs Linux or macOS" in process.stderr
