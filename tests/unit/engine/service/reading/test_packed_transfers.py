"""Tests that the compiled encoder of stored transfers agrees with protobuf in every field."""

from typing import Any

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from engine.core.batch_io import ReservationEnd
from engine.core.cross_group.states import State
from engine.core.outcomes import Outcome, took_effect
from engine.core.record_objects import NO_ID, Event, pack
from engine.core.records import Flag, Kind, as_words
from engine.rpc.message_codec import id_or_empty
from engine.service.reading.packed_transfers import TRANSFER_BYTES_MAX, TransferColumns, stored_transfers
from postingengine.amounts import uint128
from postingengine.v1.transfer_pb2 import ChainState, ReservationState, StoredTransfer, Transfer, TransferFlag

HERE = 3
LONG = (0, 1, 127, 128, 1 << 35, (1 << 64) - 1)
IDS = (NO_ID, bytes(range(1, 17)), b"\xff" * 16, b"\1" + bytes(15))
OUTCOMES = (Outcome.POSTED, Outcome.SECURED, Outcome.CHAIN_FAILED, 45, 300)


def stored_by_hand(event: Event, requested: int, back: int, position: int, said: tuple[int, int, bool, int]) -> Any:
    decider, state, is_last, ended = said
    leg, outcome = event.leg & 0x1FFF, event.outcome
    if decider != HERE and state != State.NONE:
        took_place, refused = (State.COMMITTED, State.HELD), (State.RELEASED, State.REFUSED, State.TOMBSTONE)
        known = dict.fromkeys(took_place, Outcome.POSTED) | dict.fromkeys(refused, Outcome.CHAIN_FAILED)
        outcome = int(known.get(State(state), 0))
    effective = took_effect(outcome)
    chain = ChainState.CHAIN_STATE_POSTED if effective else ChainState.CHAIN_STATE_REFUSED
    if not outcome:
        chain = ChainState.CHAIN_STATE_OPEN
    elif is_last and not leg and not event.flags & Flag.LINKED:
        chain = ChainState.CHAIN_STATE_UNSPECIFIED
    is_known = decider == HERE or event.kind not in (Kind.POST, Kind.COMMIT) or (outcome and not effective)
    asked = Transfer(
        id=event.id,
        debit_account=event.debit,
        credit_account=event.credit,
        amount=uint128(requested),
        ledger=event.ledger,
        kind=event.kind,  # type: ignore[arg-type]
        flags=[flag for flag in TransferFlag.values() if flag & event.flags],
        followed=id_or_empty(event.followed),
        reference=id_or_empty(event.reference),
        code=event.code,
        timeout_s=event.timeout_or_version,
        effective_at=event.effective_at,
    )
    return StoredTransfer(
        transfer=asked,
        moved=uint128(event.amount if effective else 0),
        outcome=outcome,  # type: ignore[arg-type]
        timestamp=event.timestamp,
        group=HERE,
        position=position,
        leg=leg,
        chain_state=chain,
        reservation_state=ReservationState.Value(
            f"RESERVATION_STATE_{('OPEN', 'COMMITTED', 'RELEASED', 'EXPIRED')[ended]}"
        )
        if event.kind == Kind.RESERVE and effective
        else ReservationState.RESERVATION_STATE_UNSPECIFIED,
        coordinator=decider,
        reversed=uint128(back) if is_known else None,
    )


EVENTS = st.builds(
    Event,
    **dict.fromkeys(("id", "debit", "credit", "followed", "reference"), st.sampled_from(IDS)),
    **dict.fromkeys(("effective_at", "timestamp"), st.sampled_from(LONG)),
    **dict.fromkeys(("ledger", "timeout_or_version"), st.sampled_from((0, 1, 70_000, (1 << 32) - 1))),
    amount=st.sampled_from((0, 1, 1 << 64, (1 << 128) - 1)),
    kind=st.integers(Kind.POST, Kind.REVERSE),
    code=st.sampled_from((0, 1, 300, 65535)),
    flags=st.integers(0, 63),
    outcome=st.sampled_from(OUTCOMES),
    leg=st.sampled_from((0, 1, 8191, 1 << 13, 3 << 13 | 200)),
)


@given(st.data())
def test_each_transfer_is_told_as_protobuf_builds_it(data: st.DataObject) -> None:
    events = data.draw(st.lists(EVENTS, min_size=1, max_size=4))
    count = len(events)

    def several(values: tuple[int, ...], dtype: Any, *shape: int) -> Any:
        drawn = [data.draw(st.sampled_from(values)) for _ in range(count * int(np.prod(shape)))]
        return np.array(drawn, dtype).reshape(count, *shape)

    columns = TransferColumns(
        as_words(bytearray(b"".join(map(pack, events)))),
        several(LONG, np.uint64, 2),
        several(LONG, np.uint64, 2),
        several(LONG, np.uint64),
        several((HERE, 0, 700), np.uint16),
        several(tuple(State), np.uint8),
        several((0, 1), np.bool_),
        several(
            (ReservationEnd.OPEN, ReservationEnd.COMMITTED, ReservationEnd.RELEASED, ReservationEnd.EXPIRED), np.uint8
        ),
    )
    told = stored_transfers(columns, HERE)
    asked, back = ([low | high << 64 for low, high in one.tolist()] for one in (columns.requested, columns.reversed))
    said = zip(*(one.tolist() for one in columns[4:]), strict=True)
    expected = map(stored_by_hand, events, asked, back, columns.positions.tolist(), said)
    assert told == list(expected)
    assert all(len(one.SerializeToString()) + 3 <= TRANSFER_BYTES_MAX for one in told)


def test_the_largest_transfer_has_room() -> None:
    rows = np.full((2, 16), (1 << 64) - 1, np.uint64)
    most = np.full((2, 2), (1 << 64) - 1, np.uint64)
    kind_and_outcome = np.uint64(0xFFFF_0001_3F02_FFFF)  # a RESERVE that took effect, with every flag
    rows[:, 15] = kind_and_outcome
    numbers = np.full(2, HERE, np.uint16), np.zeros(2, np.uint8), np.zeros(2, np.bool_), np.full(2, 3, np.uint8)
    told = stored_transfers(TransferColumns(rows, most, most, most[:, 0].copy(), *numbers), HERE)
    assert len(told) == 2
    assert told[0] == told[1]
    assert len(told[0].SerializeToString()) + 5 <= TRANSFER_BYTES_MAX


def test_nothing_is_told_of_none() -> None:
    none, words = np.empty(0, np.uint64), np.empty((0, 16), np.uint64)
    columns = TransferColumns(
        *(words, words[:, :2], words[:, :2], none),
        *(none.astype(np.uint16), none.astype(np.uint8), none.astype(np.bool_), none.astype(np.uint8)),
    )
    assert stored_transfers(columns, HERE) == []
