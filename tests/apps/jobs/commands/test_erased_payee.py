"""Tests that a payroll pays nobody twice after a payee's transfers have lost their texts."""

import asyncio

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped
from operations.common.values import id_text
from tests.support.clusters.payer import Payer

pytestmark = pytest.mark.long

LINES = "0:5 1:6 2:7"


async def erase_first_payee(payer: Payer) -> None:
    payee = id_text(payer.people[0])
    for command in (
        ("post", payee, id_text(payer.other), "5"),
        ("accounts", "update", payee, "--close"),
        ("erase", payee, "--no-wait"),
    ):
        arguments = [*command, "--server", payer.cluster.node.address]
        result = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output


async def test_a_rerun_reports_and_pays_the_same_after_a_payee_is_erased(payer: Payer) -> None:
    options = "--description", "salary"
    await payer.pay(LINES, 0, *options)
    report = await payer.pay(LINES, 0, *options)
    await erase_first_payee(payer)

    assert await payer.pay(LINES, 0, *options) == report
    assert await payer.pay(LINES, 0, *options, "--corrected") == report
    with pytest.raises(EngineStopped, match="has paid 3 of these 3 lines"):
        await payer.pay(LINES, 0, "--name", "again")
    assert await payer.cluster.balance(payer.account) == -1800


async def test_an_interrupted_payroll_pays_only_the_rest_after_a_paid_payee_is_erased(payer: Payer) -> None:
    await payer.die(1, LINES, 0)
    await erase_first_payee(payer)

    await payer.pay(LINES, 0)

    assert [await payer.cluster.balance(account) for account in (payer.account, *payer.people[:3])] == [
        -1800,
        0,
        600,
        700,
    ]
