"""Tests that a permanently invalid request raises the same exception class whether the client or the server
detects it.
"""

import pickle
import socket
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest

from engine.rpc import faults
from postingengine import Account, AccountUpdate, AsyncClient, Client, Fault, InvalidItem, Transfer
from postingengine.faults import decode_status
from tests.support.clients.fake_server import Served
from tests.support.clients.fakes import FakePosting, ServingStreams

NEVER = {
    "inexact": ((1, 2, Decimal("1.005")), 1, "AMOUNT_INEXACT", "amount"),
    "negative": ((1, 2, -1), 1, "VALUE_OUT_OF_RANGE", "amount"),
    "negative as a Decimal": ((1, 2, Decimal(-1)), 1, "VALUE_OUT_OF_RANGE", "amount"),
    "a float": ((1, 2, 1.5), 1, "VALUE_OUT_OF_RANGE", "amount"),
    "a ledger that nobody can count in": ((1, 2, Decimal(1)), 77, "LEDGER_UNKNOWN", "ledger"),
    "a code that no ledger has": ((1, 2, 1), "XXX", "LEDGER_UNKNOWN", "ledger"),
    "a text as an account": (("alice", 2, 1), 1, "VALUE_OUT_OF_RANGE", "debit"),
    "half an id": ((b"8", 2, 1), 1, "ID_LENGTH_INVALID", "debit"),
}


@pytest.fixture(scope="module")
def served() -> Any:
    with Served() as served:
        yield served


@pytest.mark.parametrize(("arguments", "ledger", "reason", "field"), NEVER.values(), ids=NEVER)
def test_invalid_transfer_raises_invalid_item_which_is_a_value_error(
    served: Served, arguments: Any, ledger: Any, reason: str, field: str
) -> None:
    with Client(served.address, timeout_s=30) as client:
        ways: list[Callable[[], object]] = [
            lambda: client.post(*arguments, ledger=ledger),
            lambda: client.reserve(*arguments, ledger=ledger),
            lambda: client.post_batch([Transfer(*arguments, ledger)]),
        ]
        for way in ways:
            with pytest.raises(InvalidItem) as told:
                way()
            assert isinstance(told.value, ValueError)
            assert (told.value.reason, told.value.field, told.value.retryable) == (reason, field, False)
            assert not told.value.outcome_unknown
    assert served.fake.stored == {}


async def test_validation_error_names_the_index_of_the_invalid_item() -> None:
    async with ServingStreams(FakePosting()) as server, AsyncClient(server.address, timeout_s=30) as client:
        good, bad = Transfer(1, 2, 1, "EUR"), Transfer(1, 2, Decimal("0.001"), "EUR")
        for wrong in (client.post_chain([good, bad]), client.post_batch([good, bad])):
            with pytest.raises(InvalidItem, match=r"^item 1: the amount 0\.001 is not exact") as told:
                await wrong
            assert told.value.item == 1
        with pytest.raises(InvalidItem, match=r"^item 1: code is -1"):
            await client.create_accounts([Account(1, "EUR"), Account(2, "EUR", code=-1)])
        with pytest.raises(InvalidItem, match=r"^item 0: expected_version is a float"):
            await client.update_accounts([AccountUpdate(1, "EUR", 1.5)])  # type: ignore[arg-type]


async def test_connection_refused_is_retryable_and_not_an_unknown_outcome() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # nobody else gets this port, and nobody listens there
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        async with AsyncClient(address, timeout_s=0.1) as client:
            for asked in (client.post(1, 2, 1, ledger=1), client.post_batch([Transfer(1, 2, 1, 1)])):
                with pytest.raises(Fault, match=f"^{address} cannot be reached: Connection refused$") as told:
                    await asked
                assert (told.value.outcome_unknown, told.value.retryable) == (False, True)


def test_result_distinguishes_a_reservation_from_a_payment(served: Served) -> None:
    with Client(served.address, timeout_s=30) as client:
        held, paid = client.reserve(1, 2, 5, ledger=1), client.post(1, 2, 5, ledger="EUR")
    assert (held.posted, held.reserved, paid.posted, paid.reserved) == (True, True, True, False)
    assert repr(held).startswith("Result(RESERVED, ")
    assert pickle.loads(pickle.dumps(held)).reserved


def test_fault_with_an_unknown_outcome_gives_the_advice_to_retry_once():
    status = decode_status(faults.fault_to_status(faults.outcome_unknown(faults.MONEY_MAY_HAVE_MOVED)))
    text = str(Fault(status, outcome_unknown=True, ids=[bytes(16)]))
    assert "the money may have moved" in text and text.count("retry with") == 1
