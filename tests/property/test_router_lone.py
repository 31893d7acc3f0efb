"""Tests that a single cross-group transfer gets the same outcome as a batched one, despite network and group
failures.
"""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.formats.records import AMOUNT_ALL, Flag, Kind, as_words
from engine.rpc.steps import StepRequestOptions
from router.posting.dispatch import BatchDispatcher, PostingState
from router.posting.single_transfer import SingleTransferDriver
from tests.model.ledger import DEBITS_LIMITED, Account
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in

FUNDS = 100
HERE, THERE = (names_in(at, 2, 2, "account") for at in range(2))
ACCOUNTS = {
    (at, name): Account(credits=FUNDS, flags=DEBITS_LIMITED) for at, names in enumerate((HERE, THERE)) for name in names
}
WEATHERS = (Weather(), Weather(lost=0.2, answer_lost=0.2, twice=0.3, late_s_max=0.05))
COMMON = {
    "name": st.sampled_from(["t1", "t2", "t3", "t4"]),
    "debit": st.sampled_from(HERE),
    "credit": st.sampled_from(THERE),
}
TRANSFERS = st.builds(
    row,
    amount=st.sampled_from([1, 40, FUNDS, FUNDS + 1]),
    kind=st.sampled_from([Kind.POST, Kind.RESERVE]),
    flags=st.sampled_from([Flag.NONE, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT]),
    **COMMON,
) | st.builds(
    row,
    amount=st.sampled_from([1, 40, AMOUNT_ALL]),
    followed=st.sampled_from(["t1", "t2", "t5"]),
    kind=st.sampled_from([Kind.COMMIT, Kind.RELEASE, Kind.REVERSE]),
    flags=st.sampled_from([Flag.NONE, Flag.KEEP_REST]),
    **COMMON,
)


async def told(transfers: list[bytes], weather: Weather, seed: int, patience_s: float) -> Any:
    """Post transfers one after the other; return all that anybody can see of it."""
    net = FakeNetwork(FakeGroups(2, dict(ACCOUNTS)), seed, weather, sends_runs=False)  # A single transfer uses none.
    router, answers, time = net.router(), [], asyncio.get_running_loop().time
    for transfer in transfers:
        run = BatchDispatcher(
            as_words(bytearray(transfer)), router, StepRequestOptions((), 1), time() + patience_s, PostingState()
        )
        answered = await run.run()
        answers.append((answered.results.tolist(), answered.faults, answered.stale, answered.log_indexes))
    await router.background.drain()
    await net.settle()
    return answers, net.requests, repr(net.groups.groups), time()


@given(
    st.lists(TRANSFERS, min_size=1, max_size=5),
    st.sampled_from(WEATHERS),
    st.integers(0, 1 << 16),
    st.sampled_from([0.03, 0.3, 30.0]),
)
def test_a_transfer_by_itself_ends_as_one_of_thousands_does(
    transfers: list[bytes], weather: Weather, seed: int, patience_s: float
) -> None:
    alone = virtually(told(transfers, weather, seed, patience_s), to_the_end=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SingleTransferDriver, "drive_to_decision", not_taken)
        assert virtually(told(transfers, weather, seed, patience_s), to_the_end=True) == alone


async def not_taken(*_: object) -> bool:
    """It goes by arrays from the beginning."""
    return False
