"""Tests that a reversal by id looks up the accounts and refuses an id that belongs to two transfers."""

from typing import Any

import pytest

from postingengine import AsyncClient, Fault
from postingengine.ids import IdBytes
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferKind
from tests.support.clients.fakes import FakePosting, serving

PAYMENT, A, B, C, D = (IdBytes(bytes([byte]) * 16) for byte in range(1, 6))


def stored(debit: bytes, credit: bytes) -> StoredTransfer:
    asked = Transfer(
        id=PAYMENT, debit_account=debit, credit_account=credit, ledger=1, kind=TransferKind.TRANSFER_KIND_POST
    )
    return StoredTransfer(transfer=asked, outcome=Outcome.OUTCOME_POSTED)


class UsedTwice(FakePosting):
    """Two groups posted a payment under the same id."""

    async def GetTransfers(self, *_: Any) -> messages.GetTransfersResponse:  # noqa: N802 - the contract names it
        answer = messages.TransferAnswer(stored=stored(A, B), duplicates=[stored(C, D)])
        return messages.GetTransfersResponse(transfers=[answer])


async def test_reversal_of_an_id_shared_by_two_transfers_requires_an_account() -> None:
    fake = UsedTwice()
    async with serving(fake) as address, AsyncClient(address) as client:
        with pytest.raises(Fault, match=f"from {A} to {B} and from {C} to {D}") as caught:
            await client.reverse(PAYMENT)
        assert (caught.value.reason, caught.value.outcome_unknown, fake.batches) == ("ID_USED_TWICE", False, [])
        await client.reverse(PAYMENT, debit=C)
        await client.reverse(PAYMENT, credit=B)
    assert [(record[16:32], record[32:48]) for (record,) in fake.batches] == [(C, D), (A, B)]
