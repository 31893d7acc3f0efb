"""Tests that the compiled encoder of stored transfers agrees with protobuf in every field."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.formats import status_columns
from engine.core.formats.record_objects import NO_ID, Event, pack
from engine.core.formats.records import Flag, Kind, as_words
from engine.core.formats.texts import TextKind, encode_description, encode_reference_text, resolve_reference
from engine.core.outcomes import Outcome, took_effect
from engine.core.scheme_options import NAMED_FLAG_BITS, NamedFlag, split_totals
from engine.messages.message_codec import id_or_empty
from engine.messages.texts import expand_texts
from engine.rpc.wire.transfers import TRANSFER_BYTES_MAX, TransferColumns, encode_records
from postingengine.common.amounts import uint128
from postingengine.v1.posting_service_pb2 import TransferAnswer
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, Transfer, TransferFlag
from postingengine.v1.types_pb2 import Uint128

GROUP = 3
WORDS = (0, 1, 127, 128, 1 << 35, (1 << 64) - 1)
IDS = (NO_ID, bytes(range(1, 17)), b"\xff" * 16, b"\1" + bytes(15))
TEXT_KEY = b"\x8b" * 16
TEXTS = {
    TEXT_KEY: encode_reference_text("invoice № 7"),
    b"\x81" * 16: encode_description(NO_ID, "rent"),
    b"\x82" * 16: encode_description(IDS[3], "é" * 128),
    b"\x83" * 16: encode_description(TEXT_KEY, "with a reference text"),
    b"\x84" * 16: encode_description(b"\x81" * 16, "with a reference that is the key of a description"),
    b"\x85" * 16: bytes([TextKind.METADATA]) + NO_ID + b"\0a=\0b=c=d\0long=" + b"x" * 500,
    b"\x86" * 16: bytes([TextKind.METADATA]) + TEXT_KEY + b"tea\0order=17",
    b"\x87" * 16: bytes([TextKind.NEW_DESCRIPTION]) + NO_ID + b"of an account",
}
OPTIONAL_AMOUNTS = {
    "moved": (status_columns.KNOWS_MOVED, status_columns.MOVED),
    "reversed": (status_columns.KNOWS_REVERSED, status_columns.REVERSED),
    "remaining": (status_columns.KNOWS_RESERVATION, status_columns.REMAINING),
    "committed": (status_columns.KNOWS_COMMITTED, status_columns.COMMITTED),
    "given_back": (status_columns.KNOWS_GIVEN_BACK, status_columns.GIVEN_BACK),
    "adjusted_amount": (status_columns.KNOWS_ADJUSTMENT, status_columns.ADJUSTED_TOTAL),
}
EVENTS = st.builds(
    Event,
    **dict.fromkeys(("id", "debit", "credit", "followed"), st.sampled_from(IDS)),
    **dict.fromkeys(("effective_at", "timestamp"), st.sampled_from(WORDS)),
    **dict.fromkeys(("ledger", "timeout_or_version"), st.sampled_from((0, 1, 70_000, (1 << 32) - 1))),
    reference=st.sampled_from([*IDS, *TEXTS]),
    amount=st.sampled_from((0, 1, 1 << 64, (1 << 128) - 1)),
    kind=st.integers(Kind.POST, Kind.ADJUST),
    code=st.sampled_from((0, 1, 300, 65535)),
    flags=st.integers(0, 255),
    outcome=st.just(Outcome.SECURED),
    leg=st.just(0),
)


def build_records(rows, seed=0):
    """Return records with random statuses for every second item of a request."""
    rng, count, words = np.random.default_rng(seed), len(rows), np.array(WORDS, np.uint64)
    statuses = rng.choice(words, (count, status_columns.STATUS_WORDS))
    statuses[:, status_columns.OUTCOME] = rng.choice([0, Outcome.POSTED, Outcome.CHAIN_FAILED, 45, 300], count)
    statuses[:, status_columns.LEG] = rng.choice([0, 1, 8189], count)
    coordinators = rng.choice([0, 700], count).astype(np.uint64)
    statuses[:, status_columns.RESERVATION_END], statuses[:, status_columns.KNOWN] = (
        rng.choice(4, count),
        rng.choice(128, count),
    )
    items, is_last_leg = 2 * np.arange(count) + 1, rng.random(count) < 0.5
    return TransferColumns(
        items, rng.choice(words, count), rows, rows[:, 6:8].copy(), is_last_leg, coordinators, statuses
    )


def name_scheme_options(transfer, event):
    """Show the options of payment schemes as callers send them, instead of the bits and fields that a row borrows."""
    flags = set(transfer.flags)
    for (kind, named_flag), bit in NAMED_FLAG_BITS.items():
        if kind == event.kind and event.flags & bit:
            flags = flags - {bit} | {named_flag}
    if NamedFlag.EXPECTS_TOTAL in flags:
        total, expected_total = split_totals(event)
        transfer.amount.CopyFrom(uint128(total))
        transfer.expected_total.CopyFrom(uint128(expected_total))
    elif event.kind == Kind.REVERSE and transfer.timeout_s:
        flags.add(NamedFlag.EXPECTS_TOTAL)
        transfer.expected_total.CopyFrom(uint128(transfer.timeout_s - 1))
        transfer.timeout_s = 0
    transfer.flags[:] = sorted(flags)


def build_expected(event, records, index):
    words = records.statuses[index].tolist()
    outcome, leg, known = words[status_columns.OUTCOME], words[status_columns.LEG], words[status_columns.KNOWN]
    chain_state = ChainState.CHAIN_STATE_POSTED if took_effect(outcome) else ChainState.CHAIN_STATE_REFUSED
    if not outcome:
        chain_state = ChainState.CHAIN_STATE_OPEN
    elif records.is_last_leg[index] and not leg and not event.flags & Flag.LINKED:
        chain_state = ChainState.CHAIN_STATE_UNSPECIFIED
    transfer = Transfer(
        id=event.id,
        debit_account=event.debit,
        credit_account=event.credit,
        amount=uint128(event.amount),
        ledger=event.ledger,
        kind=event.kind,
        flags=[flag for flag in TransferFlag.values() if flag & event.flags],
        followed=id_or_empty(event.followed),
        reference=id_or_empty(event.reference),
        code=event.code,
        timeout_s=event.timeout_or_version,
        effective_at=event.effective_at,
    )
    name_scheme_options(transfer, event)
    expand_texts(transfer, {key: resolve_reference(key, TEXTS) for key in TEXTS})
    fields = {
        name: Uint128(low=words[column], high=words[column + 1])
        for name, (bit, column) in OPTIONAL_AMOUNTS.items()
        if known & bit
    }
    if known & status_columns.KNOWS_RESERVATION:
        state = ("OPEN", "COMMITTED", "RELEASED", "EXPIRED")[words[status_columns.RESERVATION_END]]
        fields["reservation_state"] = f"RESERVATION_STATE_{state}"
        fields["expired_everywhere"] = bool(known & status_columns.KNOWS_EXPIRY_EVERYWHERE)
        fields["adjusted_deadline"] = words[status_columns.ADJUSTED_DEADLINE_NS]
    return StoredTransfer(
        transfer=transfer,
        outcome=outcome,
        timestamp=event.timestamp,
        group=GROUP,
        position=records.positions[index],
        leg=leg,
        chain_state=chain_state,
        coordinator=records.coordinators[index],
        **fields,
    )


@pytest.mark.long
@given(st.lists(EVENTS, min_size=1, max_size=8), st.integers(0, 1000))
def test_compiled_transfer_encoder_produces_the_same_messages_as_protobuf(events, seed):
    records = build_records(as_words(bytearray(b"".join(map(pack, events)))), seed)
    messages = encode_records(records, 2 * len(events) + 1, GROUP, lambda _: TEXTS)
    assert messages[::2] == [b""] * (len(events) + 1)
    assert [TransferAnswer.FromString(message).stored for message in messages[1::2]] == [
        build_expected(event, records, index) for index, event in enumerate(events)
    ]


def test_largest_possible_transfer_encodes_within_the_per_transfer_buffer_limit():
    rows = np.full((1, 16), WORDS[-1], np.uint64)
    rows[:, 15] = 0xFFFF_0001_FF02_FFFF  # A RESERVE with every flag.
    records = build_records(rows)
    records.statuses[:] = records.positions[:] = WORDS[-1]
    records.statuses[0, [status_columns.OUTCOME, status_columns.LEG, status_columns.RESERVATION_END]] = 65535, 8189, 3
    records.coordinators[:] = 1023
    _, message = encode_records(records, 2, 1023, lambda _: {})
    assert TransferAnswer.FromString(message).stored.coordinator == 1023
    assert len(message) < TRANSFER_BYTES_MAX


def test_transfer_lookup_encoder_emits_nothing_for_unknown_ids_and_account_updates():
    rows = np.full((1, 16), Kind.UPDATE_ACCOUNT << 16, np.uint64)
    assert encode_records(build_records(rows), 2, GROUP, lambda _: {}) == [b"", b""]
    assert encode_records(build_records(rows[:0]), 1, GROUP, lambda _: {}) == [b""]
