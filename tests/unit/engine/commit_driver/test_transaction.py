"""Tests how a driver treats a participant that names another original than the plan assumes."""

from unittest import mock

import pytest

from engine.commit_driver.transaction import OriginalElsewhere, TransactionDriver
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, StepReply
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import laid_out, row

CHAIN = laid_out(row("refund", kind=Kind.REVERSE, followed="sale"), row("fee"), sides=((1, 0), (2, 0)))
SALE = laid_out(row("sale"), sides=((2, 0),))


@pytest.mark.parametrize(("is_refused", "errors"), [(False, [OriginalElsewhere]), (True, [])])
def test_chain_is_planned_again_only_until_a_participant_has_refused_it(is_refused, errors):
    driver = TransactionDriver(CHAIN, mock.Mock(), mock.Mock())
    if is_refused:
        driver.states[1] = TransactionState(CHAIN, State.REFUSED, reason=Outcome.FOLLOWED_MISSING)
    reply = StepReply(TransactionState(SALE, State.COMMITTED), ON_RECORD | OTHER_TRANSACTION, 0)
    driver.handle_response(StepCommand(Step.RESERVE, 2, CHAIN), reply, 1)
    assert list(map(type, driver._errors)) == errors
    assert 2 not in driver.states
