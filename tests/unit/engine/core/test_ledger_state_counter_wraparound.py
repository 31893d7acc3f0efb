"""Tests that differences and ledger totals stay correct after transit account counters wrap around."""

from hypothesis import given
from hypothesis import strategies as st

from engine.core.formats.records import COUNTER_MODULUS, to_signed, unwrap_totals
from engine.storage.sums.audit import trial_balances
from tests.support.core.scenario import Story

AMOUNTS = st.integers(0, 8 * COUNTER_MODULUS)


@given(AMOUNTS, st.integers(-(1 << 127), (1 << 127) - 1))
def test_counter_difference_is_correct_after_any_number_of_wraparounds(credits: int, difference: int) -> None:
    assert to_signed((credits + difference) % COUNTER_MODULUS - credits % COUNTER_MODULUS) == difference


@given(AMOUNTS, st.integers(0, 7), st.integers(0, 7))
def test_debit_and_credit_totals_that_differ_only_by_counter_wraparound_compare_equal(
    total: int, debits_lack: int, credits_lack: int
) -> None:
    debits, credits = unwrap_totals(
        total + (7 - debits_lack) * COUNTER_MODULUS, total + (7 - credits_lack) * COUNTER_MODULUS
    )
    assert debits == credits == total + (7 - min(debits_lack, credits_lack)) * COUNTER_MODULUS


@given(AMOUNTS, st.integers(-(1 << 126), 1 << 126))
def test_wraparound_correction_does_not_hide_a_real_debit_and_credit_imbalance(debits: int, difference: int) -> None:
    credits = max(0, debits + difference)
    assert unwrap_totals(debits, credits) == (debits, credits)


def test_trial_balance_totals_can_exceed_128_bits() -> None:
    story, most = Story(), (1 << 127) - 1
    accounts = [story.new_account() for _ in range(10)]
    story.create(*accounts)
    for debit, credit in zip(accounts[::2], accounts[1::2], strict=True):
        story.post(debit, credit, most)
    (balance,) = trial_balances(story.twins.ledger_state)
    assert (balance.debits_posted, balance.credits_posted, balance.is_even) == (5 * most, 5 * most, True)
