"""Tests that `reverse` returns no money that has not come back from the payee."""

import json

import grpc
import pytest
from click.testing import CliRunner

from cli.main import posting_engine as command
from postingengine import Account, AccountFlag, AsyncClient, Client, Commit, Part, Pay, Payment, new_id
from postingengine.common.faults import ErrorStatus
from postingengine.faults import fault_of

NAMES = ("employer", "clearing", "ann", "ben", "bank")


class Batch:
    """A wrong run. Only the payees cannot overdraw, and every account starts at zero."""

    def __init__(self, address, client):
        self.address, self.client, self.mark = address, client, str(new_id())
        self.employer, self.clearing, self.ann, self.ben, self.bank = ids = [new_id() for _ in NAMES]
        limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        client.create_accounts(Account(id, 1, flags=limit if id in ids[2:4] else AccountFlag.NONE) for id in ids)

    def pay(self, action, amount):
        result = self.client.post_payment(Payment(action, amount, 1, metadata={"run": self.mark}))
        assert result.posted
        return result.id

    def move(self, debit, credit, amount):
        assert self.client.post(debit, credit, amount, ledger=1).posted

    def reverse(self, *options):
        """Run the command after a dry run, which must predict its report. Return the balances and the reasons."""

        def run(*more):
            arguments = ["reverse", "--metadata", f"run={self.mark}", *options, *more, "--json"]
            result = CliRunner().invoke(command, [*arguments, "--server", self.address])
            assert result.stdout, result.exception
            return json.loads(result.stdout)

        expected = run("--dry-run")
        report = run("--id", self.mark, "--expect-count", str(expected["count"]), "--expect-total", expected["total"])
        assert report == expected | {"dry_run": False}
        balances = [self.client.balance(getattr(self, name)).posted for name in NAMES[:4]]
        return balances, [item["reason"] for item in report["items"]]


@pytest.fixture
def batch(posting_engine):
    with Client(posting_engine.address) as client:
        yield Batch(posting_engine.address, client)


def test_a_payment_through_a_clearing_account_is_undone_whole_after_the_payee_has_the_money_again(batch):
    batch.pay(Pay([batch.employer], [batch.ann], via=batch.clearing), 100)
    batch.pay(Pay([batch.employer], [batch.ben], via=batch.clearing), 50)
    batch.move(batch.ann, batch.bank, 80)
    for _ in range(2):
        assert batch.reverse() == ([-100, 0, 20, 0], ["INSUFFICIENT_FUNDS", "CHAIN_FAILED"])
    batch.move(batch.bank, batch.ann, 80)
    assert batch.reverse() == ([0, 0, 0, 0], [])


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_split_is_not_undone_for_one_payee_alone(batch, is_reserved):
    id = batch.pay(Pay([batch.employer], [Part(batch.ann, 1), Part(batch.ben, 1)], reserve=is_reserved), 100)
    if is_reserved:
        batch.pay(Commit(id), 100)
    batch.move(batch.ann, batch.bank, 1)
    assert batch.reverse()[0] == [-100, 0, 49, 50]
    assert batch.reverse("--force") == ([0, 0, -1, 0], [])


def test_a_recall_leaves_other_money_in_the_clearing_account(batch):
    batch.move(batch.bank, batch.clearing, 500)
    batch.pay(Pay([batch.employer], [batch.ann], via=batch.clearing), 100)
    batch.move(batch.ann, batch.bank, 80)
    for _ in range(2):
        assert batch.reverse("--up-to")[0] == [-80, 500, 0, 0]


@pytest.mark.parametrize("side", ["employer", "ann"])
def test_one_side_of_a_clearing_account_is_not_undone_alone(batch, side):
    id = batch.pay(Pay([batch.employer], [batch.ann], via=batch.clearing), 100)
    balances, (reason,) = batch.reverse("--account", str(getattr(batch, side)))
    assert (balances, f"refund all {id}" in reason) == ([-100, 0, 100, 0], True)


def test_separate_transfers_do_not_overdraw_the_account_between_them(batch):
    for payee in (batch.ann, batch.ben):
        batch.pay(Pay([batch.employer], [batch.clearing]), 100)
        batch.pay(Pay([batch.clearing], [payee]), 100)
    batch.move(batch.ann, batch.bank, 80)
    assert batch.reverse()[0] == [-100, 0, 20, 0]


def test_a_chain_that_the_caller_may_not_read_overdraws_no_clearing_account(batch, monkeypatch):
    async def deny(*_):
        raise fault_of(ErrorStatus(grpc.StatusCode.PERMISSION_DENIED, "denied"), outcome_unknown=False)

    monkeypatch.setattr(AsyncClient, "chain", deny)
    for payee in (batch.ann, batch.ben):
        batch.pay(Pay([batch.employer], [payee], via=batch.clearing), 100)
    batch.move(batch.ann, batch.bank, 80)
    assert batch.reverse()[0] == [-100, 0, 20, 0]
