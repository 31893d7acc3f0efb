"""Tests that a payroll job pays each employee once although the job and the leader are killed repeatedly."""

import asyncio
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from postingengine import Account, AsyncClient, id_of_name
from tests.support.processes.cluster import Cluster, run

pytestmark = pytest.mark.long

WAIT_S_MAX = 60.0
PEOPLE, RATE = 600, 400
KILLED_AT = (1, 150, 300)
"""How many were paid at least when a run was killed."""


async def test_payroll_job_pays_each_employee_once_despite_repeated_kills(cluster: Cluster, tmp_path: Path) -> None:
    people, employer = [id_of_name(f"employee {number}") for number in range(PEOPLE)], id_of_name("employer")
    lines = [f"name:employee {number},{number + 1}.00\n" for number in range(PEOPLE)]
    (tmp_path / "pay.csv").write_text("account,amount\n" + "".join(lines))
    today = datetime.now(UTC).date()
    command = ["job", "run", "payroll", str(tmp_path / "pay.csv"), "--from", "name:employer", "--day", str(today)]
    command += ["--server", cluster.router]
    async with asyncio.timeout(3 * WAIT_S_MAX), AsyncClient(cluster.router, timeout_s=WAIT_S_MAX) as client:
        (await client.create_accounts([Account(one, 1) for one in (employer, *people)])).results()
        for paid in KILLED_AT:
            process = subprocess.Popen([sys.executable, "-m", "cli", *command, "--rate", str(RATE)])
            try:
                while (await client.balances([people[paid]]))[0].posted == 0:  # type: ignore[union-attr]
                    await asyncio.sleep(0.01)
            finally:
                process.kill()
                process.wait(WAIT_S_MAX)
        last = asyncio.create_task(asyncio.to_thread(run, *command, "--rate", str(RATE)))
        await asyncio.to_thread(cluster.kill, await asyncio.to_thread(cluster.leader))
        done = await last
        assert (done.returncode, "unserved" in done.stdout) == (0, False), done.stderr
        found = await client.balances([employer, *people])
        assert [one and one.posted for one in found[1:]] == [100 * (number + 1) for number in range(PEOPLE)]
        assert found[0] is not None
        assert found[0].debits_posted == 100 * PEOPLE * (PEOPLE + 1) // 2
