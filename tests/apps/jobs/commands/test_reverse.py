"""Tests that a wrong payroll can be reversed, and that its lines then count as unpaid."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import EngineStopped
from operations.common.values import id_text
from postingengine import AsyncClient
from tests.support.clusters.payer import Payer

pytestmark = pytest.mark.long

LINES = "0:5 1:6 2:7"
EXPECTED = ("--id", "name:incident", "--expect-count", "3", "--expect-total", "18.00")


async def reverse(payer: Payer, *options: str) -> str:
    mark = f"run=payroll-{datetime.now(UTC).date()}"
    arguments = ["reverse", "--metadata", mark, *options, "--server", payer.cluster.node.address]
    result = await asyncio.to_thread(CliRunner().invoke, posting_engine, arguments, catch_exceptions=False)
    return result.output


async def count_held(payer: Payer) -> list[int]:
    return [await payer.cluster.balance(person) // 100 for person in payer.people[:3]]


async def test_nothing_is_reversed_in_a_dry_run_or_with_other_figures(payer: Payer) -> None:
    await payer.pay(LINES, 0)
    await payer.pay("0:9", 0, "--name", "bonus")

    assert "--expect-count 3 --expect-total 18.00" in await reverse(payer, "--dry-run")
    for wrong_figure in (("--expect-count", "4"), ("--expect-total", "18.01")):
        with pytest.raises(EngineStopped, match=r"a count of 3 and a total of 18\.00 EUR"):
            await reverse(payer, *EXPECTED, *wrong_figure)

    assert await count_held(payer) == [14, 6, 7]


async def test_interrupted_reversal_continues(payer: Payer, monkeypatch: pytest.MonkeyPatch) -> None:
    await payer.pay(LINES, 0)
    post_batch = AsyncClient.post_batch

    async def post_one_and_stop(client: AsyncClient, batch: Any) -> None:
        await post_batch(client, list(batch)[:1])
        raise RuntimeError

    with monkeypatch.context() as patch, pytest.raises(RuntimeError):
        patch.setattr(AsyncClient, "post_batch", post_one_and_stop)
        await reverse(payer, *EXPECTED)

    assert "2 reversed, 1 reversed before" in await reverse(payer, *EXPECTED)
    assert "0 reversed, 3 reversed before" in await reverse(payer, *EXPECTED)
    assert await count_held(payer) == [0, 0, 0]


async def test_refused_reversal_is_predicted_and_can_be_recalled_or_forced(payer: Payer) -> None:
    payer.people[0] = payer.other
    await payer.pay(LINES, 0)
    await payer.cluster.command("post", id_text(payer.other), id_text(payer.account), "3.00")

    with pytest.raises(EngineStopped, match="1 of 3 reversals would be refused"):
        await reverse(payer, "--dry-run")
    for _ in range(2):
        with pytest.raises(EngineStopped, match="1 of 3 reversals were refused"):
            await reverse(payer, *EXPECTED)
    assert "2.00 EUR returned" in await reverse(payer, *EXPECTED, "--up-to")
    assert "0.00 EUR returned" in await reverse(payer, *EXPECTED, "--up-to")
    assert "3.00 EUR returned" in await reverse(payer, *EXPECTED, "--force")
    assert await count_held(payer) == [-3, 0, 0]


@pytest.mark.parametrize("options", [("--corrected",), ("--name", "second")])
async def test_reversed_lines_are_paid_again_only_on_request(payer: Payer, options: tuple[str, ...]) -> None:
    await payer.pay(LINES, 0)
    await reverse(payer, *EXPECTED)

    assert "0 paid, 3 reversed" in await payer.pay(LINES, 0)
    assert "0.00 EUR in total, 3 reversed" in await payer.pay(LINES, 0, "--dry-run")
    assert "3 paid" in await payer.pay(LINES, 0, *options)
    assert "0 paid, 3 paid before" in await payer.pay(LINES, 0, *options)
    assert await count_held(payer) == [5, 6, 7]
