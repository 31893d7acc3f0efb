"""Tests that a refusal message states what happened, why it happened and what to do next."""

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from cli.options import build_account_refusal, build_transfer_refusal
from engine.exit_codes import ExitCode
from postingengine.v1.outcomes import Outcome

ID = bytes(15) + b"\7"


def test_a_refusal_says_why_and_that_its_id_is_spent() -> None:
    told = build_transfer_refusal(ID, Outcome.INSUFFICIENT_FUNDS)
    assert told.code == ExitCode.REFUSED
    assert str(told) == (
        "00000000-0000-0000-0000-000000000007 was refused, INSUFFICIENT_FUNDS: the debit account's available balance, "
        "including its overdraft limit, is less than the amount; this id stays refused: use a new id to try again"
    )


def test_a_conflict_does_not_say_that_the_first_body_was_refused() -> None:
    told = str(build_transfer_refusal(ID, Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT))
    assert "a different amount" in told and told.endswith(
        "keeps the outcome of the first request that used it: use a new id to try again"
    )


@pytest.mark.parametrize("outcome", [one for one in Outcome if one >= 10])
def test_every_refusal_has_a_meaning(outcome: Outcome) -> None:
    assert "posting-engine errors" not in str(build_account_refusal(ID, outcome))


def test_a_negative_amount_is_told_how_to_move_money_back() -> None:
    told = CliRunner().invoke(posting_engine, ["post", "name:a", "name:b", "-3.50"])
    assert told.exit_code == ExitCode.USAGE
    assert "-3.50 is negative: to move money back" in told.output
