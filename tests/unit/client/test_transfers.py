"""Tests that the client's records match the engine's layout, and that a value that does not fit is rejected by field
name.
"""

import time
from datetime import UTC, datetime

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.records import CALLER_TRANSFER_KINDS, RECORD_DTYPE, AccountFlag, Flag
from engine.core.scheme_options import NamedFlag
from postingengine import Account, Outcome, Result, Transfer
from postingengine import AccountFlag as ClientAccountFlag
from postingengine import Flag as ClientFlag
from postingengine import Kind as ClientKind
from postingengine.common.transfers import pack_transfer, time_ns
from postingengine.messages import account_message
from postingengine.results import PACKED_RESULT
from postingengine.transfers import chain_of, chain_records

A, B, R = bytes([1]) * 16, bytes([2]) * 16, bytes([3]) * 16


def transfer(**changes: object) -> Transfer:
    return Transfer(**{"debit": A, "credit": B, "amount": 5, "ledger": 1} | changes)  # type: ignore[arg-type]


def test_packed_transfer_matches_the_engine_record_layout() -> None:
    one = Transfer(A, B, (7 << 64) + 9, 11, ClientKind.RESERVE, R, ClientFlag.FORCE, A, B, 13, 17, 19)
    record = np.frombuffer(pack_transfer(one, (7 << 64) + 9), RECORD_DTYPE)[0]
    assert {name: record[name].tobytes() for name in ("id", "debit", "credit", "followed", "reference")} == {
        "id": R,
        "debit": A,
        "credit": B,
        "followed": A,
        "reference": B,
    }
    numbers = {name: int(record[name]) for name in RECORD_DTYPE.names or () if record[name].dtype.kind == "u"}
    assert numbers == {
        "amount_low": 9,
        "amount_high": 7,
        "effective_at": 19,
        "timestamp": 0,
        "ledger": 11,
        "timeout_s": 17,
        "code": 13,
        "kind": 2,
        "flags": 8,
        "outcome": 0,
        "leg": 0,
    }


def test_client_kinds_flags_and_result_layout_match_the_engine() -> None:
    assert {kind.name: kind.value for kind in ClientKind} == {kind.name: kind.value for kind in CALLER_TRANSFER_KINDS}
    assert {flag.name: flag.value for flag in ClientFlag} == {flag.name: flag.value for flag in (*Flag, *NamedFlag)}
    assert {flag.name: flag.value for flag in ClientAccountFlag} == {flag.name: flag.value for flag in AccountFlag}
    assert PACKED_RESULT.size == RESULT_DTYPE.itemsize
    result = np.frombuffer(PACKED_RESULT.pack(1, 2, 3, 4, 5), RESULT_DTYPE)[0]
    assert [int(result[name]) for name in ("position", "timestamp", "outcome", "flags", "group")] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("amount", -1),
        ("amount", 1 << 128),
        ("ledger", 1 << 32),
        ("ledger", -1),
        ("code", 65536),
        ("flags", 256),
        ("expires_after_s", 1 << 32),
        ("effective_at", -1),
        ("effective_at", 1 << 64),
        ("debit", bytes(15)),
        ("reference", bytes(17)),
    ],
)
def test_out_of_range_transfer_field_is_rejected_with_its_name(field: str, value: object) -> None:
    with pytest.raises(ValueError, match=field):
        one = transfer(**{field: value})
        pack_transfer(one, one.amount)  # type: ignore[arg-type]


def test_result_repr_shows_outcome_id_group_and_position() -> None:
    posted = Result(bytes(15) + b"\7", Outcome.POSTED, 5, 1, 14, 1)
    conflict = Result(bytes(15) + b"\7", Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT, 0, 1, (1 << 64) - 1, 0)
    name = "00000000-0000-0000-0000-000000000007"
    assert repr(posted) == f"Result(POSTED, id={name}, group=1, position=14, replayed)"
    assert repr(conflict) == f"Result(ID_REUSED_WITH_DIFFERENT_AMOUNT, id={name}, group=1, position=None)"


@pytest.mark.parametrize(("field", "value"), [("ledger", "EUR"), ("ledger", True), ("code", 1.0), ("code", 65536)])
def test_invalid_account_field_is_rejected_with_its_name(field: str, value: object) -> None:
    with pytest.raises((TypeError, ValueError), match=f"^{field} is "):
        account_message(Account(1, **{"ledger": 1, field: value}), 0)  # type: ignore[arg-type]


def test_effective_at_datetime_is_packed_with_exact_microseconds() -> None:
    one = transfer(effective_at=datetime(2024, 2, 29, 23, 59, 59, 999_999, UTC))
    assert int(np.frombuffer(pack_transfer(one, 5), RECORD_DTYPE)[0]["effective_at"]) == 1_709_251_199_999_999_000


def test_effective_at_datetime_without_a_time_zone_is_rejected() -> None:
    with pytest.raises(ValueError, match="effective_at has no time zone"):
        pack_transfer(transfer(effective_at=datetime(2024, 2, 29)), 5)


def test_commit_release_and_reverse_copy_accounts_and_ledger_and_refer_to_the_original_transfer() -> None:
    hold = transfer(kind=ClientKind.RESERVE)
    for one in (hold.commit(3), hold.release(), hold.reverse(2)):
        assert (one.debit, one.credit, one.ledger, one.followed) == (hold.debit, hold.credit, hold.ledger, hold.id)
        assert one.id != hold.id
    assert hold.commit().amount == (1 << 128) - 1
    assert hold.commit(1, keep_rest=True).flags is ClientFlag.KEEP_REST
    assert hold.release().amount == 0
    assert hold.reverse().amount == hold.amount


def test_bounds_of_a_linked_chain_in_a_packed_batch_are_found_from_any_of_its_legs() -> None:
    packed = b"".join(
        [
            *chain_records([transfer()], [5]),
            *chain_records([transfer()] * 3, [5] * 3),
            *chain_records([transfer()], [5]),
        ]
    )
    assert [chain_of(packed, row) for row in range(5)] == [range(1), range(1, 4), range(1, 4), range(1, 4), range(4, 5)]


def test_an_empty_chain_is_refused() -> None:
    with pytest.raises(ValueError, match="1 to 8190 legs"):
        chain_records([], [])


@pytest.mark.parametrize(("unit", "unit_ns"), [("seconds", 1_000_000_000), ("milliseconds", 1_000_000)])
def test_timestamp_not_in_nanoseconds_is_rejected_with_the_likely_unit(unit: str, unit_ns: int) -> None:
    now = time.time_ns() // unit_ns
    with pytest.raises(ValueError, match=f"from_time is {now}, which looks like {unit}: give nanoseconds"):
        time_ns(now, "from_time")


def test_float_timestamp_is_rejected_and_a_1970_datetime_is_accepted() -> None:
    with pytest.raises(TypeError, match="effective_at is a float"):
        pack_transfer(Transfer(1, 2, 5, 1, effective_at=time.time()), 5)  # type: ignore[arg-type]
    early = datetime(1970, 1, 1, 0, 0, 2, tzinfo=UTC)
    assert time_ns(early, "effective_at") == 2 * 10**9
