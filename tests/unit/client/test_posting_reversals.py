"""Tests that a reversal by id looks up the accounts and refuses an id that belongs to two transfers."""

from typing import Any

import pytest

from postingengine import AsyncClient, Fault, InvalidItem, second_source_id
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import as_id
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferFlag, TransferKind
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


class TwoLegs(FakePosting):
    """Stores a chain of two legs, and records the ids that are looked up."""

    def __init__(self) -> None:
        super().__init__()
        self.legs, self.requested_ids = [stored(A, B), stored(C, B)], set[bytes]()
        self.legs[0].transfer.flags.append(TransferFlag.TRANSFER_FLAG_LINKED)
        self.legs[1].transfer.id, self.legs[1].leg = D, 1

    async def GetTransfers(self, request: Any, _: Any) -> messages.GetTransfersResponse:  # noqa: N802
        self.requested_ids.update(request.ids)
        return messages.GetTransfersResponse(transfers=[{"stored": self.legs[0]}])

    async def GetChain(self, *_: Any) -> messages.GetChainResponse:  # noqa: N802
        return messages.GetChainResponse(legs=self.legs)


async def test_reversal_of_a_first_leg_looks_up_no_unused_id_because_that_needs_every_group() -> None:
    fake = TwoLegs()
    async with serving(fake) as address, AsyncClient(address) as client:
        await client.reverse(PAYMENT)
        fake.legs[1].transfer.id = as_id(second_source_id(PAYMENT))
        with pytest.raises(InvalidItem, match="several sources"):
            await client.reverse(PAYMENT)
    assert (fake.requested_ids, len(fake.batches)) == ({PAYMENT}, 1)
