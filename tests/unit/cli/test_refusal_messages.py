"""Tests that a refusal message states what happened, why it happened and what to do next."""

import pytest
from click.testing import CliRunner

from apps.beancount.importer import ImportReport
from apps.jobs.runs.runner import build_unserved_error
from cli.main import posting_engine
from engine.core.outcomes import is_conflict
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.conflicts import CONFLICT_NAME_PREFIX
from operations.common.output import explain_outcome
from operations.options.common import build_account_refusal, build_transfer_refusal
from postingengine.v1.outcomes import Outcome

ID = bytes(15) + b"\7"
ID_TEXT = "00000000-0000-0000-0000-000000000007"
CONFLICT_WARNING = (
    "the first transfer with this id may have moved money: "
    f"look it up with `posting-engine transfer {ID_TEXT}` before you pay again"
)


def test_refusal_message_gives_the_reason_and_advises_a_new_id() -> None:
    told = build_transfer_refusal(ID, Outcome.INSUFFICIENT_FUNDS)
    assert told.code == ExitCode.REFUSED
    assert str(told) == (
        "00000000-0000-0000-0000-000000000007 was refused, INSUFFICIENT_FUNDS: the paying account's available balance, "
        "including its overdraft limit, is less than the amount; this id stays refused: use a new id to try again"
    )


def test_refusal_in_a_locked_period_advises_a_later_value_date() -> None:
    assert "a new id and a value date after the locked period" in str(build_transfer_refusal(ID, Outcome.PERIOD_LOCKED))


@pytest.mark.parametrize("outcome", [outcome for outcome in Outcome if is_conflict(outcome)])
def test_id_conflict_message_warns_that_money_may_have_moved_and_does_not_suggest_a_new_id(outcome: Outcome) -> None:
    message = str(build_transfer_refusal(ID, outcome))
    assert message == f"{ID_TEXT} was refused, {outcome.name}: {explain_outcome(outcome)}; {CONFLICT_WARNING}"
    assert outcome.name.startswith(CONFLICT_NAME_PREFIX), "jobs and imports recognize a conflict by its name"


@pytest.mark.parametrize(("reason", "warns"), [("ID_REUSED_WITH_DIFFERENT_AMOUNT", True), ("DAY_CLOSED", False)])
def test_jobs_and_imports_warn_about_an_id_conflict_even_if_it_is_not_the_first_refusal(
    reason: str, warns: bool
) -> None:
    refusals = [("another id", "INSUFFICIENT_FUNDS"), (ID_TEXT, reason)]
    unserved = [{"transfer": transfer, "reason": name} for transfer, name in refusals]
    assert (CONFLICT_WARNING in str(build_unserved_error("payroll", unserved, 5))) == warns

    report = ImportReport._make([0] * len(ImportReport._fields))._replace(refused=2, refusals=refusals)
    with pytest.raises(EngineStopped) as stopped:
        report.require_clean()
    assert (CONFLICT_WARNING in str(stopped.value)) == warns


@pytest.mark.parametrize("outcome", [one for one in Outcome if one >= 10])
def test_every_account_refusal_has_its_own_explanation(outcome: Outcome) -> None:
    assert "posting-engine errors" not in str(build_account_refusal(ID, outcome))


def test_negative_amount_error_explains_how_to_move_money_back() -> None:
    told = CliRunner().invoke(posting_engine, ["post", "name:a", "name:b", "-3.50"])
    assert told.exit_code == ExitCode.USAGE
    assert "-3.50 is negative: to move money back" in told.output
