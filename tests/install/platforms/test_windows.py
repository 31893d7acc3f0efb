"""Tests that the Python client pays from a Windows build of Python. Wine is no substitute for a run on Windows."""

import sys
from pathlib import Path
from typing import Final

import pytest

from postingengine.testing import executable
from tests.install.platforms.tools import (
    TOOLS_FOLDER,
    UV,
    open_sandbox,
    require_conda_file,
    require_debian_programs,
    run,
    wait_until,
)

pytestmark = pytest.mark.long

ADDRESS: Final = "127.0.0.1:7000"
PROGRAM: Final = """
import asyncio
import sys
from decimal import Decimal

from postingengine import Account, AsyncClient, Client, id_of_name

bank, bob = id_of_name("bank"), id_of_name("bob")


async def pay_asynchronously():
    async with AsyncClient(sys.argv[1]) as client:
        return await client.post(bob, bank, Decimal("12.50"), ledger="EUR", id=2)


with Client(sys.argv[1]) as client:
    client.create_accounts([Account(bank, "EUR"), Account(bob, "EUR")])
    deposit = client.post(bank, bob, Decimal("50.00"), ledger="EUR", id=1)
    payment = asyncio.run(pay_asynchronously())
    print(sys.platform, deposit.outcome.name, payment.outcome.name, client.balance(bob).posted)
"""


def test_blocking_and_asynchronous_clients_pay_under_wine(tmp_path: Path) -> None:
    require_debian_programs("wine")
    python = require_conda_file(TOOLS_FOLDER / "windows/python.exe")
    (tmp_path / "site").mkdir()
    (program := tmp_path / "site/pay.py").write_text(PROGRAM)
    run(
        *(*UV, "pip", "install", f"--python={sys.executable}", f"--target={program.parent}"),
        *("--python-platform=x86_64-pc-windows-msvc", "--python-version=3.14"),
        *("--constraints=requirements/runtime.txt", "./client"),
    )
    with open_sandbox(tmp_path) as sandbox:
        sandbox.environment = {
            "WINEPREFIX": str(tmp_path / "wine"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",  # No installers, and no desktop entries.
        }
        options = ("--groups=1", "--replicas=1", "--port=7000", f"--folder={tmp_path}/data")
        sandbox.start(executable(), "up", *options, f"--ready-file={tmp_path}/ready.json", log_name="up")
        wait_until(lambda: sandbox.succeeds("test", "-e", tmp_path / "ready.json"), "the cluster serves")
        assert sandbox.run("wine", python, "-E", program, ADDRESS).split() == ["win32", "POSTED", "POSTED", "3750"]
        assert "37.50" in sandbox.run(executable(), "balance", "name:bob", f"--server={ADDRESS}")
