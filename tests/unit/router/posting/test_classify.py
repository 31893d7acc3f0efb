"""Tests how the router sorts a batch into single-group, batched cross-group and individually driven transactions."""

import numpy as np
import pytest

from engine.commit_driver.transaction import RECALL_UNAVAILABLE
from engine.core.formats.records import Flag, Kind, Words
from engine.core.outcomes import ResultFlag
from engine.messages.responses import empty_results
from engine.rpc.faults import Logged
from router.posting.classify import ClassifiedBatch, classify_batch, split_by_group_pair
from router.posting.network import LocalPostResponse
from tests.support.core.protocol_rows import row
from tests.support.router.fake_router import NAMES, post, run, world


def batch(*linked: bool) -> Words:
    words = np.zeros((len(linked), 16), np.uint64)
    words[:, 0] = np.arange(1, len(linked) + 1)
    flags = np.where(linked, Flag.LINKED, Flag.NONE).astype(np.uint64)
    words[:, 15] = np.uint64(Kind.POST << 16) | flags << np.uint64(24)
    return words


def rows_of(found: ClassifiedBatch) -> dict[str, object]:
    return {
        "local": {group: rows.tolist() for group, rows in found.local.items()},
        "batched": found.batched.tolist(),
        "individual": [list(range(*bounds)) for bounds in found.chains],
    }


def sides(*pairs: tuple[int, int]) -> np.ndarray:  # type: ignore[type-arg]
    return np.array(pairs, np.uint16).reshape(-1, 2)


def test_transfers_are_partitioned_by_debit_and_credit_group_and_keep_their_order() -> None:
    pairs = split_by_group_pair(np.arange(1, 6), sides((0, 1), (2, 0), (0, 1), (1, 0), (2, 0), (0, 1)))
    assert [rows.tolist() for rows in pairs] == [[2, 5], [3], [1, 4]]


def test_single_transfers_between_any_groups_are_batched_together() -> None:
    found = classify_batch(batch(*[False] * 6), sides((0, 0), (0, 1), (1, 0), (1, 1), (0, 1), (2, 0)))
    assert rows_of(found) == {
        "local": {0: [0], 1: [3]},
        "batched": [1, 2, 4, 5],
        "individual": [],
    }


def test_router_classifies_a_chain_with_all_legs_in_one_group_as_a_single_group_transaction() -> None:
    found = classify_batch(batch(True, False, False), sides((1, 1), (1, 1), (0, 1)))
    assert rows_of(found) == {"local": {1: [0, 1]}, "batched": [2], "individual": []}


@pytest.mark.parametrize("legs", [((0, 0), (1, 1)), ((0, 1), (0, 1)), ((0, 0), (0, 1))])
def test_router_runs_a_cross_group_chain_as_its_own_transaction_instead_of_batching_it(
    legs: tuple[tuple[int, int], ...],
) -> None:
    found = classify_batch(batch(False, True, False, False), sides((0, 0), *legs, (1, 1)))
    assert rows_of(found) == {"local": {0: [0], 1: [3]}, "batched": [], "individual": [[1, 2]]}


def test_router_classifies_an_empty_batch_as_having_no_local_or_cross_group_transfers() -> None:
    assert rows_of(classify_batch(batch(), sides())) == {"local": {}, "batched": [], "individual": []}


@pytest.mark.parametrize(("follows_lost", "logged"), [(True, Logged.UNKNOWN), (False, Logged.NO)])
def test_transfer_awaiting_rebalancing_fails_with_an_unknown_outcome_after_a_lost_attempt(
    follows_lost: bool, logged: Logged
) -> None:
    short = empty_results(1)
    short["flags"] = ResultFlag.SHORT

    async def post_local(*_):
        return LocalPostResponse(short, [], 0, follows_lost)

    async def work():
        debit, credit, *_ = NAMES[2][0]
        return await post(world().router()._replace(post_local=post_local), row(debit=debit, credit=credit))

    fault = run(work()).faults[0]
    assert (fault.reason, fault.logged) == (RECALL_UNAVAILABLE.reason, logged)
