"""Tests the demo command end to end, as a user runs it."""

import re

import pytest

from tests.support.apps.beancount_program import needs_beancount
from tests.support.processes.cluster import run

pytestmark = [pytest.mark.long, needs_beancount]

DEMO_S_MAX = 400


def test_demo_command_succeeds_with_failover_and_no_differences() -> None:
    done = run("demo", timeout_s=DEMO_S_MAX)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    last = done.stdout.splitlines()[-1]
    found = re.fullmatch(r"DEMO OK: (\d+) transfers, (\d+) accounts, 0 differences, failover \d+ ms", last)
    assert found, last
    assert int(found[1]) > 1_000
    assert f"all {found[1]} transfers REPLAYED" in done.stdout
