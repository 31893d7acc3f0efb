"""Tests that the bank's own postings can be exempt from customers' velocity limits in a two-group cluster."""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path
from typing import NamedTuple
from unittest.mock import AsyncMock

import pytest

from engine.access.authorization import AccessControl
from engine.core.roles import Grant, Policy, Role, Roles
from operations.common.values import id_text
from postingengine import NO_LIMIT, Account, AccountFlag, AsyncClient, Flag, Kind, Limits, Outcome, Transfer
from tests.support.apps.fee_job import charge
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.service.business_days import close_now

BALANCE, DAY_MAX, FEE = 36_500_00, 100, 250
LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


class Bank(NamedTuple):
    """Two customers with limits, of whom the second is in another group than the bank's accounts."""

    cluster: Running
    client: AsyncClient
    customers: tuple[bytes, bytes]
    income: bytes
    accrued: bytes

    async def spent(self) -> list[tuple[int, int]]:
        balances = await self.client.balances(self.customers)
        return [(own.debit_allowance.spent_today, own.credit_allowance.spent_today) for own in balances]

    async def balances(self) -> list[int]:
        return [balance.posted for balance in await self.client.balances(self.customers)]

    async def charge_fees(self) -> tuple[int, int, int, int]:
        report, _ = await charge(self.cluster, self.income, "--amount", "2.50")
        return report["paid"], report["paid_before"], report["paid_otherwise"], report["unserved"]


@pytest.fixture
async def bank(tmp_path: Path) -> AsyncIterator[Bank]:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        income, accrued, near, far = (*cluster.accounts(0, 3), *cluster.accounts(1))
        accounts = [Account(income, 1), Account(accrued, 1), Account(near, 1, 7, LIMITED), Account(far, 1, 7, LIMITED)]
        (await client.create_accounts(accounts)).results()
        limits = Limits(DAY_MAX, DAY_MAX, DAY_MAX)
        for customer in (near, far):
            assert (await client.post_transfer(Transfer(income, customer, BALANCE, 1))).posted
            update = (await client.account(customer)).changed(debit_limits=limits, credit_limits=limits)
            assert (await client.update_account(update)).posted
        await close_now(cluster, time.time_ns(), date(2026, 1, 31))
        yield Bank(cluster, client, (near, far), income, accrued)


@contextmanager
def without_exemption() -> Iterator[None]:
    """Make a job post without LIMIT_EXEMPT although limits count its transfers, as earlier releases could."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("apps.jobs.runs.exemption.may_exempt", AsyncMock(return_value=False))
        patch.setattr("apps.jobs.runs.exemption.find_limited_account", AsyncMock(return_value=None))
        yield


@pytest.mark.long
async def test_fee_and_interest_postings_bypass_velocity_limits_and_do_not_count_toward_them(bank: Bank) -> None:
    assert await bank.charge_fees() == (2, 0, 0, 0)
    terms = ("--percent", "10", "--from", id_text(bank.income), "--to", id_text(bank.accrued))
    for job, options in (("interest", terms), ("capitalise", ())):
        await bank.cluster.command("job", "run", job, "--day", "2026-01-31", "--ledger", "EUR", "--code", "7", *options)
    assert await bank.balances() == [BALANCE - FEE + 10_00] * 2
    assert await bank.spent() == [(0, 0)] * 2


@pytest.mark.long
async def test_velocity_exempt_transfer_still_needs_funds_and_its_reversal_restores_no_limit(bank: Bank) -> None:
    for customer in bank.customers:
        assert (await bank.client.post_transfer(Transfer(customer, bank.income, DAY_MAX, 1))).posted
        too_much = Transfer(customer, bank.income, BALANCE, 1, flags=Flag.LIMIT_EXEMPT)
        assert (await bank.client.post_transfer(too_much)).outcome is Outcome.INSUFFICIENT_FUNDS
        fee = Transfer(customer, bank.income, FEE, 1, flags=Flag.LIMIT_EXEMPT)
        refund = Transfer(customer, bank.income, FEE, 1, kind=Kind.REVERSE, followed=fee.id)
        assert [(await bank.client.post_transfer(transfer)).posted for transfer in (fee, refund)] == [True, True]
    assert await bank.spent() == [(DAY_MAX, 0)] * 2


@pytest.mark.long
@pytest.mark.parametrize("posted_first", [0, 1])
async def test_fee_job_started_without_velocity_exemption_resumes_without_id_conflicts(
    bank: Bank, posted_first: int
) -> None:
    state = await bank.client.account(bank.customers[posted_first])
    assert (await bank.client.update_account(state.changed(debit_limits=Limits(FEE, FEE, FEE)))).posted
    with without_exemption():
        assert await bank.charge_fees() == (1, 0, 0, 1)
    assert await bank.charge_fees() == (1, 1, 0, 0)
    with without_exemption():
        await bank.charge_fees()
    assert await bank.charge_fees() == (0, 2, 0, 0)
    assert await bank.balances() == [BALANCE - FEE] * 2


@pytest.mark.long
async def test_fee_job_without_the_force_role_posts_only_if_no_limit_would_count_its_fees(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    roles = Roles(1, Policy.ENFORCED, (Grant("clerk", Role.POST),))
    access = AccessControl("cluster", lambda: roles)
    monkeypatch.setattr("router.post_handlers.get_caller_identity", lambda _: "clerk")
    monkeypatch.setattr(
        "router.posting.pipeline.denied_transfers", lambda _, words: access.denied_transfers("clerk", words)
    )
    for customer in bank.customers:
        _, error = await charge(bank.cluster, bank.income, "--amount", "2.50")
        assert "grant the role force" in error and await bank.balances() == [BALANCE] * 2
        update = (await bank.client.account(customer)).changed(debit_limits=Limits(NO_LIMIT, NO_LIMIT, NO_LIMIT))
        assert (await bank.client.update_account(update)).posted
    assert await bank.charge_fees() == (2, 0, 0, 0)
