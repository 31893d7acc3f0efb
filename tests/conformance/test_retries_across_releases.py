"""Tests that a request is still a retry after its client or gateway was upgraded or rolled back.

The earlier side is the real code of the checkout that `PREVIOUS_RELEASE` names. All ids have a placement key, because a
client could be tempted to derive other leg ids from them.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from postingengine import Account, AccountFlag, id_of_name, new_id
from postingengine.testing import Engine
from tests.conformance.driver import Driver, Json
from tests.support.ports import free_address

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with Engine(groups=2) as engine:
        yield engine


@pytest.fixture(scope="module", params=["python", "http"])
def previous_driver(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Driver]:
    if not (checkout := os.environ.get("PREVIOUS_RELEASE")):
        pytest.skip("PREVIOUS_RELEASE names no checkout")
    root, folder = Path(checkout).resolve(), tmp_path_factory.mktemp("previous")
    environment = [f"PYTHONPATH={root}:{root / 'client'}", "PYTHONDONTWRITEBYTECODE=1", f"NUMBA_CACHE_DIR={folder}"]
    program = [sys.executable, "-m", f"tests.conformance.drivers.{request.param}"]
    arguments = [free_address()] if request.param == "http" else []
    with closing(Driver(["env", "-C", str(root), *environment, *program, *arguments], folder / "log")) as driver:
        yield driver


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "rollback"])
def test_a_retry_by_another_release_is_replayed(
    running_driver: Driver, previous_driver: Driver, engine: Engine, is_upgrade: bool
) -> None:
    key = str(new_id())
    ids = {name: id_of_name(name, key=key) for name in ("promo", "cash", "pay", "hold", "end", "split", "refund")}
    bank, shop, limit = new_id(), new_id(), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    promo, cash, pay, hold, end, split, refund = map(str, ids.values())
    first, second = (previous_driver, running_driver) if is_upgrade else (running_driver, previous_driver)
    for driver in (first, second):
        driver.connect(engine.address)

    def send_twice(op: str, **fields: object) -> None:
        original, retry = (driver.call(op, **fields)["results"] for driver in (first, second))
        assert [(leg["outcome"], leg["replayed"]) for leg in original] == [("POSTED", False)] * 2
        assert [(leg["id"], leg["moved"], leg["replayed"]) for leg in retry] == [
            (leg["id"], leg["moved"], True) for leg in original
        ]

    def build_payment(id: str) -> Json:
        return {"id": id, "debit": promo, "credit": str(shop), "amount": "5.00", "ledger": "EUR"}

    with engine.client(timeout_s=60) as client:
        wallets = [Account(ids[name], "EUR", flags=limit) for name in ("promo", "cash")]
        client.create_accounts([Account(bank, "EUR"), Account(shop, "EUR"), *wallets]).results()
        assert client.post(bank, ids["promo"], 200, ledger="EUR").posted
        assert client.post(bank, ids["cash"], 2000, ledger="EUR").posted
        send_twice("post_from", sources=[promo, cash], transfer=build_payment(pay))
        original = build_payment(pay)
        assert second.call("reverse", id=str(new_id()), original=original)["error"] == "invalid"
        send_twice("refund", id=refund, leg=pay, amount="2.50", refunded_before="0")
        send_twice("reserve_from", sources=[promo, cash], transfer=build_payment(hold))
        first, second = second, first  # The other release ends the hold.
        send_twice("commit_from", id=end, hold=hold, amount="4.00")
        parts = [{"credit": str(account), "share": "1"} for account in (shop, bank)]
        send_twice("split", id=split, debit=cash, amount="2.00", ledger="EUR", parts=parts, by="shares")
        assert client.balance(shop).posted == 500 - 250 + 400 + 100
