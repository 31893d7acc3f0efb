"""Tests amounts, balances and metadata on the command line, and the commands that post chains."""

import json
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest
from click.testing import CliRunner, Result

from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import (
    Account,
    AccountFlag,
    Client,
    Flag,
    InvalidItem,
    Kind,
    Transfer,
    id_for,
    id_of_name,
    legs_from_sources,
    new_id,
)
from postingengine.testing import Engine

LIMITED = ("promo", "cash", "escrow", "ann", "ben", "fees")


class Shell:
    """Runs commands in which `@name` stands for an id that no other test uses."""

    def __init__(self, engine: Engine, client: Client) -> None:
        self._engine, self.client, self.prefix = engine, client, str(new_id())
        limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        accounts = [Account(self.id("bank"), 1), *(Account(self.id(name), 1, flags=limit) for name in LIMITED)]
        client.create_accounts(accounts).results()
        for name, amount in (("promo", 1000), ("cash", 5000)):
            assert client.post(self.id("bank"), self.id(name), amount, ledger=1).posted

    def id(self, name: str) -> Any:
        return id_of_name(f"{self.prefix}:{name}")

    def run(self, line: str, *arguments: str) -> Result:
        words = line.replace("@", f"name:{self.prefix}:").split()
        return CliRunner().invoke(command, [*words, *arguments, "--server", self._engine.address])

    def json(self, line: str, *arguments: str) -> Any:
        result = self.run(line, *arguments, "--json")
        assert result.exit_code == 0, (result.output, result.exception)
        return json.loads(result.stdout)

    def moved(self, line: str) -> list[int]:
        return [leg["moved"] for leg in self.json(line)]

    def balances(self) -> dict[str, int]:
        """Return the available amounts that are not zero."""
        balances = zip(LIMITED, self.client.balances(map(self.id, LIMITED)), strict=True)
        return {name: balance.available for name, balance in balances if balance and balance.available}


@pytest.fixture
def shell(posting_engine: Engine) -> Iterator[Shell]:
    with Client(posting_engine.address) as client:
        yield Shell(posting_engine, client)


def test_post_command_shows_the_moved_amount_and_repeats_the_original_balances_on_retry(shell: Shell) -> None:
    sweep = "post @promo @ann 99 --up-to --balances --id @sweep"
    details = "moved 10.00 EUR, debit balance 0.00, credit balance 10.00"
    assert shell.run(sweep).stdout.splitlines()[1:] == [details]
    plain = shell.run("post @cash @ann 1 --id @plain")
    assert plain.output == f"{shell.id('plain')}: POSTED\n"
    retry = shell.json(sweep)
    assert [retry[key] for key in ("replayed", "moved", "debit_balance", "credit_balance")] == [True, 1000, 0, 1000]
    reversal = shell.run("post @promo @ann all --reverse @sweep --id @back")
    assert (reversal.stdout, reversal.stderr) == (f"{shell.id('back')}: POSTED\n", "moved 10.00 EUR\n")


def test_cli_pays_from_several_accounts_to_several_payees_and_refunds_proportionally(shell: Shell) -> None:
    payment = "pay 40 --from @promo --from @cash --via @escrow --to @fees=2.5% --to @ben=0% --to @ann --id @order"
    assert shell.moved(payment) == [1000, 3000, 100, 3900]
    assert shell.moved("refund 10 @order --id @first") == [975, 25, 750, 250]
    assert shell.moved(payment) == [1000, 3000, 100, 3900]
    assert shell.balances() == {"promo": 250, "cash": 2750, "ann": 2925, "fees": 75}
    assert shell.run("refund 40.01 @order").exit_code == ExitCode.USAGE
    assert "AMOUNT_EXCEEDS_ORIGINAL" in str(shell.run("refund 30.01 @order --refunded-before 10").exception)
    assert "REVERSE" in shell.run("refund 30 @order --refunded-before 10 --balances").stdout
    assert shell.balances() == {"promo": 1000, "cash": 5000}
    assert shell.moved("pay 0.10 --from @cash --to @ann=1 --to @ben=1 --to @fees=1 --id @thirds") == [4, 3, 3]
    assert len(shell.json("chain @thirds")) == 3


def test_cli_releases_or_partly_commits_a_hold_on_several_funding_accounts(shell: Shell) -> None:
    assert shell.moved("pay 25 --from @promo --from @cash --to @ann --reserve --id @first") == [1000, 1500]
    assert shell.moved("release @first") == [1000, 1500]
    shell.json("pay 25 --from @promo --from @cash --to @ann --reserve --id @second")
    legs = shell.json("commit @second 4 --id @capture")
    assert [(leg["kind"], leg["moved"]) for leg in legs] == [("COMMIT", 400), ("RELEASE", 1500)]
    assert shell.moved("refund 1 @capture") == [100]
    assert shell.balances() == {"promo": 700, "cash": 5000, "ann": 300}


def test_multi_account_hold_ends_idempotently_after_one_of_its_reservations_has_ended(shell: Shell) -> None:
    for name, ending, parts in (("first", "release @first", [1500]), ("second", "commit @second 7", [700])):
        shell.json(f"pay 25 --from @promo --from @cash --to @ann --reserve --id @{name}")
        shell.json(f"post @promo @ann all --commit @{name}")
        for replayed in (False, True):
            legs = shell.json(f"{ending} --id @{name}-end")
            assert [(leg["moved"], leg["replayed"]) for leg in legs] == [(part, replayed) for part in parts]
        shell.json("post @ann @promo 10")
    assert shell.balances() == {"promo": 1000, "cash": 4300, "ann": 700}


def test_cli_captures_every_reservation_of_a_multi_account_hold_linked_to_other_transfers(shell: Shell) -> None:
    payment = Transfer(shell.id("promo"), shell.id("ann"), 2500, 1, Kind.RESERVE, shell.id("hold"))
    fee = Transfer(shell.id("cash"), shell.id("fees"), 100, 1)
    shell.client.post_chain([*legs_from_sources([shell.id("promo"), shell.id("cash")], payment), fee])
    assert shell.moved("commit @hold") == [1000, 1500]


def test_lists_show_the_current_total_of_an_adjusted_reservation(shell: Shell) -> None:
    shell.json("pay 17 --from @cash --to @ann --reserve --id @hold")
    shell.json("post @cash @ann 18 --adjust @hold")
    for line in ("holds @cash", "transfers --account @cash --kind reserve"):
        words = shell.run(line).stdout.split()
        assert ("18.00" in words, "17.00" in words) == (True, False), words
        assert [(hold["moved"], hold["adjusted_amount"]) for hold in shell.json(line)] == [(1700, 1800)]


def test_releasing_a_reservation_leaves_the_other_reservations_of_its_chain(shell: Shell) -> None:
    holds = [
        Transfer(shell.id(name), shell.id("ann"), 300, 1, Kind.RESERVE, shell.id(f"{name}-hold"))
        for name in LIMITED[:2]
    ]
    shell.client.post_chain(holds)
    assert shell.moved("release @cash-hold") == [300]
    assert shell.balances() == {"promo": 700, "cash": 5000}


def test_cli_reports_why_a_payment_was_refused_and_refuses_to_refund_it(shell: Shell) -> None:
    for line, text in (
        ("pay 60.01 --from @promo --from @cash --to @ann --id @big", "INSUFFICIENT_FUNDS"),
        ("refund 1 @big", "has not taken effect"),
        ("commit @unknown", "nothing was sent"),
    ):
        error = shell.run(line).exception
        assert isinstance(error, EngineStopped)
        assert (error.code, text in str(error)) == (ExitCode.REFUSED, True), error
    assert shell.balances() == {"promo": 1000, "cash": 5000}


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("pay 1 --from @promo --from @cash --fill @ann --to @ben", "passes through as via"),
        ("pay 1 --from @cash --from @cash --to @ann", "twice"),
        ("pay 1 --from @cash --to @ann=1 --to @ben=5%", "every account a weight"),
        ("pay 1 --from @cash --to @ann --to @ben", "every account a weight"),
        ("pay 1 --from @cash --to @ann=60% --to @ben=50%", "add up to 100"),
        ("pay 1 --from @cash --to @ann=half", "is not a share"),
        ("pay 1 --from @cash --to @ann=nan --to @ben=1", "must be a decimal"),
        ("pay 1 --from @cash --to @ann --via @escrow --reserve", "cannot use via"),
        ("post @cash @ann 1 --metadata order", "KEY=VALUE"),
        ("post @cash @ann 1 --metadata a=1 --metadata a=2", "two values"),
        ("post @cash @ann 1 --metadata =1", "empty key"),
        ("accounts update @ann --metadata a=1 --clear-metadata", "only one"),
    ],
)
def test_payment_commands_reject_invalid_arguments_with_a_usage_error_and_move_no_money(
    shell: Shell, line: str, text: str
) -> None:
    result = shell.run(line)
    assert (result.exit_code, text in result.output) == (ExitCode.USAGE, True), (result.output, result.exception)
    assert shell.balances() == {"promo": 1000, "cash": 5000}


def test_cli_stores_shows_searches_and_replaces_metadata(shell: Shell) -> None:
    order = f"--metadata order={shell.prefix}"
    shell.json(f"post @cash @ann 1 {order} --id @tagged", "--metadata", "note=a=b c")
    shell.json(f"pay 2 --from @cash --to @ann=1 --to @ben=1 {order}")
    assert len(shell.json(f"transfers {order}")) == 3
    (found,) = shell.json(f"transfers {order}", "--metadata", "note=a=b c")
    assert found["metadata"] == {"note": "a=b c", "order": shell.prefix}
    for line in ("transfer @tagged", "statement @ann", f"transfers {order}"):
        assert f"'note=a=b c' order={shell.prefix}" in shell.run(line).stdout

    shell.json(f"accounts create @new --ledger 1 {order} --metadata tier=basic")
    shell.json(f"accounts update @new {order} --description Gold")
    (account,) = shell.json(f"accounts list {order}")
    assert (account["metadata"], account["description"]) == ({"order": shell.prefix}, "Gold")
    assert f"order={shell.prefix}" in shell.run("accounts show @new").stdout
    shell.json("accounts update @new --clear-metadata")
    assert shell.json(f"accounts list {order}") == []


def test_remainder_of_a_split_payment_is_refunded_once_after_one_leg_was_reversed(shell: Shell) -> None:
    assert shell.moved("pay 10 --from @cash --to @ann=1 --to @ben=1 --id @order") == [500, 500]
    assert shell.run("post @cash @ann all --reverse @order").exit_code == ExitCode.OK
    for _ in range(2):
        assert shell.moved("refund 5 @order --id @rest") == [500]
    assert shell.balances() == {"promo": 1000, "cash": 5000}


def test_keyed_legs_and_default_ids_have_the_placement_key(shell: Shell) -> None:
    order = id_of_name("order", key=shell.prefix)
    payment = f"pay 12 --from @promo --from @cash --to @ann --keyed-legs --id {order}"
    assert [leg["id"] for leg in shell.json(payment)] == [str(order), str(id_for(order, "1"))]
    assert [leg["replayed"] for leg in shell.json(payment)] == [True, True]
    for option in ("", "--id @plain"):
        assert (
            shell.run(f"pay 1 --from @promo --from @cash --to @ann --keyed-legs {option}").exit_code == ExitCode.USAGE
        )
    payer = id_of_name("wallet", key=shell.prefix)
    shell.client.create_account(Account(payer, 1))
    assert UUID(shell.json(f"post {payer} @ann 1")["id"]).bytes[4:9] == payer.bytes[4:9]
    payment = f"pay 2 --from {payer} --to @ann=1 --to @ben=1 --keyed-legs"
    first, second = (UUID(leg["id"]) for leg in shell.json(payment))
    assert (first.bytes[4:9], second) == (payer.bytes[4:9], id_for(first, "1"))
    assert [leg["replayed"] for leg in shell.json(f"{payment} --id {first}")] == [True, True]
    assert shell.balances() == {"cash": 4800, "ann": 1400, "ben": 100}


@pytest.mark.parametrize("payer", ["--from @cash", "--from @promo --from @cash --via @escrow"])
def test_pay_fills_debts_and_caps_in_order_and_refund_runs_backwards(shell: Shell, payer: str) -> None:
    payment = f"pay 20 {payer} --fill @fees=1.50 --fill @loan --fill @ann=5 --to @ben --id @order"
    shell.client.create_account(Account(shell.id("loan"), 1))
    shell.client.post(shell.id("loan"), shell.id("bank"), 1000, ledger=1)
    assert shell.moved(payment) == shell.moved(payment)
    assert [shell.balances()[name] for name in ("fees", "ann", "ben")] == [150, 500, 350]
    for refund in ("refund 5 @order --backwards --id @first", "refund 4 @order --backwards --id @second") * 2:
        shell.json(refund)
    assert shell.balances().keys() & {"fees", "ann", "ben", "escrow"} == {"fees"}
    assert shell.client.balance(shell.id("loan")).posted == -50
    assert isinstance(shell.run("refund 11.01 @order --backwards").exception, EngineStopped)
    assert shell.run("pay 1 --from @cash --fill @loan --to @ben=1").exit_code == ExitCode.USAGE
    shell.client.update_account(shell.client.account(shell.id("loan")).changed(balance_max=5000))
    shell.json(payment)  # A retry is still replayed.
    assert "more than its debt" in shell.run("pay 1 --from @cash --fill @loan --to @ben").output


def test_pay_gives_every_leg_the_value_date(shell: Shell) -> None:
    payment = (
        "pay 12 --from @promo --from @cash --to @ann --if @ann:balance<=0 --effective 2020-03-04 --late --id @order"
    )
    assert shell.moved(payment)[1:] == [1000, 200]
    legs = [leg.transfer for leg in shell.client.chain(shell.id("order"))[1:]]
    assert [(leg.effective_at, Flag.LATE in leg.flags) for leg in legs] == [(1583280000 * 10**9, True)] * 2


def test_forced_refund_takes_back_money_that_was_spent(shell: Shell) -> None:
    shell.json("pay 10 --from @bank --fill @ann=4 --to @ben --id @repayment")
    shell.json("post @ben @cash 6")
    assert "INSUFFICIENT_FUNDS" in str(shell.run("refund 10 @repayment").exception)
    for _ in range(2):
        assert shell.moved("refund 10 @repayment --force --id @bounce") == [600, 400]
    assert shell.client.balance(shell.id("ben")).posted == -600


def test_failed_condition_names_the_given_id_the_account_and_the_bound(shell: Shell) -> None:
    for id, line in enumerate(("post @cash @ann 1", "pay 1 --from @cash --to @ann")):
        message = str(shell.run(f"{line} --if @bank:balance<=-60.01 --id @fee-{id}").exception)
        assert message.startswith(f"name:{shell.prefix}:fee-{id} (")
        assert f"the balance of name:{shell.prefix}:bank ({shell.id('bank')}) is at most -60.01" in message


def test_commands_post_only_if_their_conditions_are_met(shell: Shell) -> None:
    assert shell.json("post @cash @ann 1 --if @cash:available>=50 --if @bank:balance<=-60.00")["moved"] == 100
    for line in ("post @cash @ann 1", "pay 1 --from @cash --to @ann"):
        refusal = shell.run(f"{line} --if @ann:balance>=1 --if @cash:balance>=49.01").exception
        assert "CONDITION_FAILED" in str(refusal) and "condition 2" in str(refusal)
    assert shell.run("post @cash @ann 1 --if @cash>=1").exit_code == ExitCode.USAGE
    shell.json("pay 12 --from @promo --from @cash --to @ben --if @ben:balance<=0 --id @order")
    with pytest.raises(InvalidItem, match="several sources"):
        shell.client.reverse(shell.id("order"))
    shell.json("refund 3 @order --backwards")
    assert shell.balances() == {"promo": 100, "cash": 4900, "ann": 100, "ben": 900}


def test_a_dry_run_stores_nothing_and_the_payment_command_shows_commits_and_refunds(shell: Shell) -> None:
    reserve = "pay 30 --from @promo --from @cash --to @fees=10% --to @ann --reserve --id @order"
    prediction = shell.json(f"{reserve} --dry-run")
    assert (prediction["outcome"], [leg["amount"] for leg in prediction["legs"]]) == (
        "POSTED",
        ["3.00", "0.00", "7.00", "20.00"],
    )
    refusal = shell.run("pay 60.01 --from @promo --from @cash --to @ann --id @order --dry-run").exception
    assert isinstance(refusal, EngineStopped)
    assert "INSUFFICIENT_FUNDS" in str(refusal)
    assert shell.balances() == {"promo": 1000, "cash": 5000}
    assert [leg["id"] for leg in shell.json(reserve)] == [leg["id"] for leg in prediction["legs"]]
    shell.json("commit @order 20 --keep-rest")
    shell.json("refund 5 @order")
    state = shell.json("payment @order")
    assert [state[name] for name in ("status", "reserved", "refunded", "refundable")] == [
        "RESERVED",
        "10.00",
        "5.00",
        "15.00",
    ]
    assert [(change["kind"], change["amount"]) for change in state["changes"]] == [
        ("COMMIT", "20.00"),
        ("REVERSE", "5.00"),
    ]
    shell.json("release @order")
    shell.json("refund all @order")
    assert shell.run("payment @order").output.startswith("REFUNDED in EUR: amount 30.00, reserved 0.00, posted 20.00")
    assert shell.balances() == {"promo": 1000, "cash": 5000}


def test_a_partial_commit_fills_a_debt_and_a_cap_in_order(shell: Shell) -> None:
    shell.client.create_account(Account(shell.id("loan"), 1))
    shell.client.post(shell.id("loan"), shell.id("bank"), 3000, ledger=1)
    shell.json("pay 100 --from @bank --fill @loan --fill @fees=20 --to @ann --reserve --id @hold")
    shell.json("commit @hold 50")
    assert shell.client.balance(shell.id("loan")).posted == 0
    assert shell.balances() == {"promo": 1000, "cash": 5000, "fees": 2000}


def test_a_refund_is_replayed_after_a_further_commit_and_conflicts_with_another_amount(shell: Shell) -> None:
    shell.json("pay 40 --from @promo --from @cash --to @ann --reserve --id @hold")
    shell.json("commit @hold 6 --keep-rest")
    first = shell.json("refund 4 @hold --id @refund")
    shell.json("commit @hold 20 --keep-rest")
    assert shell.json("refund 4 @hold --id @refund") == [leg | {"replayed": True} for leg in first]
    conflict = shell.run("refund 5 @hold --id @refund --json")
    assert conflict.exception.code == ExitCode.REFUSED
    (row,) = json.loads(conflict.stdout)
    assert (row.keys(), row["outcome"]) == (first[0].keys(), "ID_REUSED_WITH_DIFFERENT_AMOUNT")
    assert shell.balances()["ann"] == 2200


def test_the_id_of_one_sellers_leg_moves_no_money_of_another_seller(shell: Shell) -> None:
    _, leg = shell.json("pay 10 --from @cash --to @ann=1 --to @ben=1 --reserve")
    error = shell.run(f"commit {leg['id']} 5").exception
    assert (error.code, "whole payment" in str(error)) == (ExitCode.REFUSED, True)
    assert shell.balances() == {"promo": 1000, "cash": 4000}


def test_pay_prints_the_stored_position_and_the_balances_of_each_leg(shell: Shell) -> None:
    rows = shell.json("pay 1 --from @bank --to @ann --if @ann:balance<=0 --balances --id @order")
    stored = [(str(UUID(bytes=leg.transfer.id)), leg.position) for leg in shell.client.chain(shell.id("order"))]
    assert [(row["id"], row["position"]) for row in rows] == stored
    assert (rows[1]["debit_balance"], rows[1]["credit_balance"]) == (-6100, 100)
    assert "RESERVED" in shell.run("pay 1 --from @bank --to @ann --reserve").stdout


def test_the_payment_command_shows_the_amount_of_a_refused_payment(shell: Shell) -> None:
    shell.run("pay 60.01 --from @promo --from @cash --to @ann=1 --to @ben=2 --id @big")
    assert shell.json("payment @big")["requested_amount"] == "60.01"
    assert "requested 60.01" in shell.run("payment @big").stdout
