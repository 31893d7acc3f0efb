"""Tests that the kernel matches the model and conserves money when accounts move to a new group."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

import pytest

from engine.core.apply import cutover as apply_cutover
from engine.core.reshard_history import MovedAccounts
from tests.support.core.cutover_histories import run_cut_history
from tests.support.seeds import seeds

HISTORIES_MAX: Final = 40
RECORDS: Final = 8
FAULTS: Final[dict[str, Callable[..., Any]]] = {
    "_apply_as_other_group": lambda *_: None,
    "_reassign_reservations": lambda *_: None,
    "_clear_accounts": lambda *_: None,
}


@pytest.mark.quick_cases(1, long=3)
@pytest.mark.parametrize("seed", seeds(20, 400))
def test_kernel_matches_the_model_and_conserves_money_across_cutovers(seed: int) -> None:
    run_cut_history(Random(seed), RECORDS)


@pytest.mark.long
def test_generated_histories_include_cutovers_that_move_reservations() -> None:
    cuts, holds = zip(*(run_cut_history(Random(seed), RECORDS) for seed in range(4)), strict=True)
    assert min(sum(cuts), sum(holds)) > len(cuts)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("part", FAULTS)
def test_model_comparison_detects_an_omitted_cutover_step(part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apply_cutover, part, FAULTS[part])
    with pytest.raises(AssertionError):
        for seed in range(HISTORIES_MAX):
            run_cut_history(Random(seed), RECORDS)


@pytest.mark.long
@pytest.mark.full_run
def test_model_comparison_detects_a_cutover_that_moves_split_accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MovedAccounts, "mask", MovedAccounts.mask_slots)
    with pytest.raises(AssertionError):
        for seed in range(20):
            run_cut_history(Random(seed), RECORDS)
