"""The decoders bypass the public constructors, and must still build the objects that those constructors build."""

import dataclasses
import pickle

import pytest

from postingengine import Flag, Kind, Outcome, Transfer
from postingengine.common.amounts import uint128
from postingengine.messages import stored_transfer, transfer_of
from postingengine.statements import ChainState, ReservationState, StoredTransfer
from postingengine.v1 import transfer_pb2

A, B, C, D, E = (bytes([number]) * 16 for number in range(1, 6))
BARE = Transfer(A, B, 5, 1, id=C)
FULL = Transfer(A, B, 7 << 64, 2, Kind.COMMIT, C, Flag.LINKED | Flag.LATE, D, E, 3, 4, 10**18, "rent", {"k": "v"})


def transfer_message(transfer: Transfer) -> transfer_pb2.Transfer:
    return transfer_pb2.Transfer(
        id=transfer.id,
        debit_account=transfer.debit,
        credit_account=transfer.credit,
        amount=uint128(transfer.amount),
        ledger=transfer.ledger,
        kind=transfer.kind,
        flags=list(transfer.flags),
        followed=transfer.followed.strip(b"\0"),
        reference=transfer.reference.strip(b"\0"),
        code=transfer.code,
        timeout_s=transfer.expires_after_s,
        effective_at=transfer.effective_at,
        description=transfer.description,
        metadata=transfer.metadata,
    )


@pytest.mark.parametrize("transfer", [BARE, FULL])
def test_transfer_decoded_from_protobuf_is_immutable_and_equals_a_constructed_one(transfer):
    decoded = transfer_of(transfer_message(transfer))
    assert (type(decoded), type(decoded.kind), type(decoded.flags)) == (Transfer, Kind, Flag)
    assert (decoded, hash(decoded)) == (transfer, hash(transfer))
    assert pickle.loads(pickle.dumps(decoded)) == transfer
    with pytest.raises(dataclasses.FrozenInstanceError):
        decoded.amount = 6


@pytest.mark.parametrize(
    ("fields", "attributes"),
    [
        ({}, {"coordinator": 2}),
        ({"coordinator": 0}, {"coordinator": 0}),
        ({"coordinator": 0, "reservation_state": 3}, {"committed": None}),
        (
            {"reservation_state": 1, "remaining": {"low": 3}, "committed": {"low": 2}, "given_back": {"low": 1}},
            {"remaining": 3, "committed": 2, "given_back": 1, "coordinator": 2},
        ),
    ],
)
def test_a_decoded_stored_transfer_has_the_attributes_of_a_constructed_one(fields, attributes):
    message = transfer_pb2.StoredTransfer(
        transfer=transfer_message(BARE), moved={"low": 5}, outcome=1, timestamp=9, group=2, position=8, **fields
    )
    state = ReservationState(message.reservation_state)
    expected = StoredTransfer(BARE, 5, Outcome.POSTED, 9, 2, 8, 0, ChainState.NONE, state, None, **attributes)
    decoded = stored_transfer(message)
    assert (decoded, vars(decoded)) == (expected, vars(expected))
