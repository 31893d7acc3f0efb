"""Tests that a job for a mistyped closed day is refused before it posts, and that an already started job can resume."""

import asyncio
import re
import time
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from apps.jobs.input_fingerprint import DATE_DISTANCE_DAYS_MAX, explain_unusual_day
from apps.jobs.runs import payroll, runner
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.values import id_text
from postingengine import AsyncClient
from tests.support.clusters.payer import Payer, said
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.service.business_days import close_now

DAY, CODE = date(2026, 12, 17), 7


@pytest.mark.long
async def test_starting_a_payroll_in_a_closed_day_requires_the_late_flag(tmp_path: Path) -> None:
    today = datetime.now(UTC).date()
    async with running(two_groups(tmp_path)) as cluster:
        (employer, expense), (person, accrued) = cluster.accounts(0, 2), cluster.accounts(1, 2)
        await cluster.node.make_accounts(employer, expense, accrued)
        await cluster.node.make_accounts(person, code=CODE)

        async def pay(day: date, *more: str, to: bytes = person) -> str:
            (tmp_path / "pay.csv").write_text(f"account,amount\n{id_text(to)},365.00\n")
            file, payer = str(tmp_path / "pay.csv"), id_text(employer)
            return await said(cluster, "payroll", file, "--from", payer, "--day", str(day), *more)

        before = today - timedelta(days=10)
        assert "is in the past, but not closed: the payments will have that date" in await pay(before, to=expense)
        assert "is in the past" not in await pay(before, to=expense), "it was begun"
        with pytest.raises(EngineStopped, match="is 40 days ago, and nothing was posted"):
            await pay(today - timedelta(days=40))
        assert "1 paid, 365.00 EUR credited" in await pay(today)
        await close_now(cluster, time.time_ns(), today)
        await cluster.command("ledgers", "rename", "EUR", "EUX")
        assert "0 paid, 1 paid before" in await pay(today)
        for _ in range(2):
            with pytest.raises(EngineStopped, match=r"is closed, and nothing was posted: .*--late") as refused:
                await pay(today - timedelta(days=365))
            assert refused.value.code == ExitCode.REFUSED
        with pytest.raises(EngineStopped, match="days ahead, and nothing was posted"):
            await pay(today + timedelta(days=365))
        assert await cluster.balance(person) == 365_00
        of_all = ("--day", str(today), "--ledger", "EUX", "--code", str(CODE))
        terms = ("--percent", "1000", "--from", id_text(expense), "--to", id_text(accrued))
        foreign = cluster.accounts(0, 3)[2]
        await cluster.node.make_accounts(foreign, ledger=2)
        for payer, why in (
            ("name:mistyped", "there is no account"),
            (id_text(accrued), "are the same account"),
            (id_text(foreign), "--from account is in USD, but the interest is in EUX"),
        ):
            with pytest.raises(EngineStopped, match=why):
                await said(cluster, "interest", *of_all, *terms, "--from", payer)
        interest = await said(cluster, "interest", *of_all, *terms)
        lost = "0 days booked, 1 in the books already"  # said where the answer was lost, and it asked again
        assert "10.00 EUX earned by all accounts together, 1 day booked" in interest or lost in interest
        assert await cluster.balance(accrued) == 10_00
        assert "1 paid, 10.00 EUX credited" in await said(cluster, "capitalise", *of_all)
        assert "1 paid, 365.00 EUX credited" in await pay(today - timedelta(days=365), "--late")


@pytest.mark.long
async def test_payroll_counts_payments_as_new_even_if_their_response_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    post_batch = AsyncClient.post_batch

    async def answer_lost(client: AsyncClient, *batch: Any, **given: Any) -> Any:
        await post_batch(client, *batch, **given)
        return await post_batch(client, *batch, **given)

    monkeypatch.setattr(AsyncClient, "post_batch", answer_lost)
    async with running(two_groups(tmp_path)) as cluster:
        (employer, ann), (ben,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
        await cluster.node.make_accounts(employer, ann, ben)
        (tmp_path / "pay.csv").write_text(f"account,amount\n{id_text(ann)},5.00\n{id_text(ben)},6.00\n")
        today = str(datetime.now(UTC).date())
        payroll = ("payroll", str(tmp_path / "pay.csv"), "--from", id_text(employer), "--day", today)
        assert "2 paid, 11.00 EUR credited\n" in await said(cluster, *payroll)
        assert "0 paid, 2 paid before\n" in await said(cluster, *payroll)


@pytest.mark.long
@pytest.mark.parametrize("is_upgraded", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_interrupted_payroll_cannot_be_restarted_under_another_day_or_name(
    payer: Payer, monkeypatch: pytest.MonkeyPatch, is_upgraded: bool
) -> None:
    lines, name = "0:5 1:6 2:7", ("--name", "of May")
    with monkeypatch.context() as earlier:
        if is_upgraded:
            earlier.setattr(payroll, "format_input_summary", lambda count, total, _: f"{count} payments of {total}")
            earlier.setattr(payroll, "mark_ended", lambda *_: asyncio.sleep(0))
        with pytest.raises(EngineStopped, match="1 of 3 payments could not be posted"):
            await payer.pay("0:5 1:6 3:9", -20)
        await payer.pay(lines, -10)
        await payer.die(1, lines, 0, *name)
    for told, days, more in (
        (lines, 30, name),
        (lines, -1, name),
        (lines, 0, ()),
        (lines, 40, (*name, "--late")),
        ("2:8 1:6 0:5", 4, ()),
        ("0:4 1:6 2:7", 4, ()),
    ):
        with pytest.raises(EngineStopped, match=r"stopped after 1 were posted[.] .* with --day .* --name 'of May'"):
            await payer.pay(told, days, *more)
    assert "3 paid" in await payer.pay("0:1 1:1 2:1", 0), "another list"
    assert "1 paid" in await payer.pay("0:5", 1, "--anyway")
    assert "1 paid" in await payer.pay("0:5", 2, *name, "--late")
    assert "2 paid, 13.00 EUR credited, 1 paid before" in await payer.pay(lines, 0, *name)
    assert "3 paid, 18.00 EUR credited" in await payer.pay(lines, 3), "one that ended may be paid every day"
    for told in (lines, "1:6", "2:7 0:5 1:9"):
        with pytest.raises(
            EngineStopped, match=r"has paid \d of these \d lines, and nothing was posted: run with no --name"
        ):
            await payer.pay(told, 3, "--name", "again")
    assert "3 paid" in await payer.pay("0:5 1:2 2:2", 3, "--name", "bonus")
    assert "3 paid" in await payer.pay(lines, 3, "--name", "again", "--anyway")


@pytest.mark.long
async def test_payroll_stays_unfinished_after_a_crash_or_refused_payments(payer: Payer) -> None:
    await payer.die(2, "0:5 1:6", 0)
    with pytest.raises(EngineStopped, match="was stopped after 2 were posted"):
        await payer.pay("0:5 1:6", 1)
    assert "0 paid, 2 paid before" in await payer.pay("0:5 1:6", 0)
    with pytest.raises(EngineStopped, match="1 of 2 payments could not be posted"):
        await payer.pay("0:5 3:6", 1)
    with pytest.raises(EngineStopped, match="had 1 payments refused after 1 were posted"):
        await payer.pay("0:5 1:6", 1, "--name", "mended")
    payer.people[2] = payer.other
    await payer.pay("2:5", 2)
    payer.account = payer.other
    with pytest.raises(EngineStopped, match="1 of 2 payments could not be posted"):
        await payer.pay("0:5 1:6", 3)
    with pytest.raises(EngineStopped, match="had 1 payments refused after 1 were posted"):
        await payer.pay("0:5 1:6", 30)


@pytest.mark.long
async def test_payroll_that_repeats_lines_of_a_partly_paid_payroll_needs_the_anyway_flag(
    payer: Payer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as dying:
        dying.delattr(runner, "post_rows")
        with pytest.raises(NameError):
            await payer.pay("0:5 1:6", 0)
    await payer.die(1, "0:5 1:6", 1)
    with pytest.raises(EngineStopped, match="was stopped after 1 were posted"):
        await payer.pay("0:5 1:6", 0)
    assert "2 paid" in await payer.pay("0:5 1:6", 2, "--anyway")
    assert "2 paid" in await payer.pay("0:5 1:6", 3)


@pytest.mark.long
async def test_corrected_payroll_pays_only_lines_the_interrupted_run_left_unpaid(payer: Payer) -> None:
    payer.people.pop()
    await payer.die(2, "0:100 1:6 0:1 2:7 0:2", 0)
    lines = "0:2 0:1 0:100 1:9 2:8"
    with pytest.raises(EngineStopped, match="--corrected posts only its unpaid lines"):
        await payer.pay(lines, 0)
    for days, more, why in ((1, (), "was never started,"), (0, ("--from", id_text(payer.other)), "correct --from")):
        with pytest.raises(EngineStopped, match=why):
            await payer.pay(lines, days, "--corrected", *more)
    for _ in range(2):
        assert "was paid 6.00 EUR, which matches no line" in await payer.pay(lines, 0, "--corrected")
        assert await payer.held() == [103, 6, 8]
    assert "5 paid" in await payer.pay(lines, 1)


@pytest.mark.long
async def test_refused_payroll_payee_is_paid_once_across_reruns_of_unpaid_and_corrected_files(
    payer: Payer, tmp_path: Path
) -> None:
    left = tmp_path / "left.csv"
    with pytest.raises(EngineStopped, match="2 of 3 payments could not be posted"):
        await payer.pay("0:5 3:6 3:7", 0, "--unserved", str(left))
    with pytest.raises(EngineStopped, match="shares lines with this list, and had 2 payments refused"):
        await payer.pay("3:6", 0, "--name", "rest")
    with pytest.raises(EngineStopped, match="belongs to another payer"):
        await payer.pay("1:1", 0, "--from", id_text(payer.other))
    assert "1 paid" in await payer.pay("1:6", 1, "--name", "rest")
    with pytest.raises(EngineStopped, match="has paid 1 of this payroll's unpaid lines"):
        await payer.pay("0:5 1:6 2:7", 0, "--corrected")
    assert "1 paid, 7.00 EUR credited" in await payer.pay("0:5 2:7", 0, "--corrected")
    with pytest.raises(EngineStopped, match="was replaced"):
        await payer.pay("0:5 3:6 3:7", 0)
    head, _, line = left.read_text("utf-8-sig").splitlines()
    left.write_text(f"{head}\n{line.replace(*map(id_text, payer.people[:1:-1]))}\n")
    options = ("--from", id_text(payer.account), "--day", str(datetime.now(UTC).date()))
    assert "0 paid" in await said(payer.cluster, "payroll", str(left), *options)
    payer.people.pop()
    assert await payer.held() == [5, 6, 7]
    (wrong,) = re.findall(r"reverse (\S+) and run this again", await payer.pay("0:4 2:7", 0, "--corrected"))
    await payer.cluster.command("post", id_text(payer.account), id_text(payer.people[0]), "5.00", "--reverse", wrong)
    for _ in range(2):
        assert "reverse" not in await payer.pay("0:4 2:7", 0, "--corrected")
        assert await payer.held() == [4, 6, 7]


@pytest.mark.long
async def test_file_of_unpaid_payroll_lines_can_be_rerun_with_the_original_options(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster:
        (employer, ann), (ben,) = cluster.accounts(0, 2), cluster.accounts(1, 1)
        await cluster.node.make_accounts(employer, ann)
        listed, left = tmp_path / "pay.csv", tmp_path / "left.csv"
        listed.write_text(f"account;amount\n{id_text(ann)};5,50\n{id_text(ben)};1.250,75\n")
        options = ("--from", id_text(employer), "--day", str(datetime.now(UTC).date()), "--decimal", ",")
        with pytest.raises(EngineStopped, match="1 of 2 payments could not be posted"):
            await said(cluster, "payroll", str(listed), *options, "--unserved", str(left))
        with pytest.raises(SystemExit):
            await said(
                cluster,
                "payroll",
                str(listed),
                *options,
                "--unserved",
                str(tmp_path / ".." / tmp_path.name / "pay.csv"),
            )
        assert id_text(ann) in listed.read_text(), "the list is not overwritten"
        await cluster.node.make_accounts(ben)
        charge = cluster.pay(ben, cluster.accounts(0, 3)[2], 1)
        await cluster.post(charge)
        for transfer, why in ((id_text(charge.id), "lists refused debits"), ("1", "names no refused transfer")):
            listed.write_text(f"account;amount;transfer\n{id_text(ben)};1;{transfer}\n")
            with pytest.raises(EngineStopped, match=why):
                await said(cluster, "payroll", str(listed), *options, "--name", "other")
        await said(cluster, "payroll", str(left), *options)
        assert [await cluster.balance(one) for one in (ann, ben)] == [5_50, 1_250_75]


@pytest.mark.parametrize(
    ("closed", "today", "words"),
    [
        (DAY, DAY, "is closed"),
        (DAY - timedelta(days=1), DAY, ""),
        (date.min, DAY - timedelta(days=DATE_DISTANCE_DAYS_MAX), ""),
        (date.min, DAY - timedelta(days=DATE_DISTANCE_DAYS_MAX + 1), "32 days ahead"),
        (date.min, DAY + timedelta(days=DATE_DISTANCE_DAYS_MAX), ""),
        (date.min, DAY + timedelta(days=DATE_DISTANCE_DAYS_MAX + 1), "32 days ago"),
    ],
)
def test_job_day_is_flagged_only_if_closed_or_far_from_today(closed: date, today: date, words: str) -> None:
    found = explain_unusual_day(DAY, closed, today)
    assert (words in found, bool(found)) == (True, bool(words))
