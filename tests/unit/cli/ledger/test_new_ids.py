"""Tests the search for a chain's id whose derived ids all hash to the payer's group."""

from functools import partial

import pytest

from cli.ledger import new_ids
from postingengine import Transfer, as_id, id_of_name, legs_from_sources
from postingengine.sending.routes import SLOTS, Routes

ROUTES = Routes("", {}, group_of_slot=[slot % 4 for slot in range(SLOTS)], claims_ids=True)
PAYER, *OTHERS = (id_of_name(f"account-{number}").bytes for number in range(40))


def build_legs(count: int, id: bytes) -> list[Transfer]:
    return legs_from_sources([PAYER, *OTHERS[: count - 1]], Transfer(PAYER, OTHERS[-1], 1, 1, id=id))


@pytest.mark.parametrize("count", [1, 2, 4])
def test_all_ids_of_a_short_chain_hash_to_the_payers_group(count: int) -> None:
    for _ in range(5):
        legs = build_legs(count, new_ids.find_local_chain_id(ROUTES, PAYER, partial(build_legs, count)))
        groups = {ROUTES.group_of_accounts([as_id(leg.id)]) for leg in legs}
        assert groups == {ROUTES.group_of_accounts([PAYER])}


def test_search_for_a_long_chain_ends_at_its_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_ids, "BUILT_LEGS_MAX", 300)
    attempts = []
    chain_id = new_ids.find_local_chain_id(ROUTES, PAYER, lambda id: attempts.append(id) or build_legs(30, id))
    assert len(attempts) == 10
    assert ROUTES.group_of_accounts([PAYER, chain_id]) is not None
