"""Tests that a chain that frees money in one bucket and needs it in another is not refused for insufficient funds."""

import pytest

from engine.rpc.faults import Reason
from router.cross_group import bucket_chains
from tests.equality.acts import read_lines
from tests.equality.cluster import Layout
from tests.equality.play import play

HELD_TWICE = """
account a
account z
account c limit=debits
post a c 20 id=t1
reserve c a 9 id=h1
split c
reserve c a 9 id=h2
"""
"""One hold lies at home, one on the bucket beside a."""
APART = Layout(3, (("a", 0), ("c", 1), ("z", 2)))
AT_HOME, BESIDE_A = "release c a id=r1 of=h1", "release c a id=r2 of=h2"
FAULT = f"no answer: {Reason.FUNDS_IN_ANOTHER_BUCKET}"


def last_answers(*lines: str) -> list[str]:
    return play(read_lines(HELD_TWICE + "\n".join(lines)), APART)[-len(lines) :]


@pytest.mark.parametrize("frees", [(AT_HOME, BESIDE_A), (BESIDE_A, AT_HOME)])
def test_it_is_a_fault_that_leaves_every_id_free(frees: tuple[str, str]) -> None:
    freeing, spending = " + ".join(frees), "reserve c z 20 id=both"
    told = last_answers(f"{freeing} + {spending}", freeing, spending)
    assert told == [FAULT, "POSTED, POSTED", "POSTED"]


def test_what_was_posted_is_told_again_though_it_would_be_a_fault_now() -> None:
    keeps = [f"commit c a 1 id=c{hold} of=h{hold} flags=KEEP_REST" for hold in (1, 2)]
    chain = f"{keeps[0]} + post a c 1 id=t2 + {keeps[1]} + post c a 2 id=t3"
    assert last_answers(chain, chain) == [", ".join([told] * 4) for told in ("POSTED", "POSTED replayed")]


@pytest.mark.parametrize(
    ("frees", "told"),
    [((AT_HOME, BESIDE_A), "CHAIN_ABORTED, CHAIN_FAILED, CHAIN_FAILED"), ((BESIDE_A, AT_HOME), FAULT)],
)
def test_nor_where_the_money_was_still_there_when_it_began(frees: tuple[str, str], told: str, monkeypatch) -> None:
    async def was_there(*_: object) -> None:
        """Find nothing wrong with the account's balance."""

    monkeypatch.setattr(bucket_chains, "_check_balances", was_there)
    chain = " + ".join((*frees, "reserve c a 20 id=both"))
    assert last_answers(chain, "read c") == [told, "posted 0/20, reserved 18/0, available 2"]
