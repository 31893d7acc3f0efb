"""Tests that `posting-engine open` marks an expired reservation whose money a group still holds."""

from types import SimpleNamespace
from typing import Any

import pytest

from apps.common.cluster_reader import holds_of
from cli.ledger.open import _json, _row
from postingengine.v1.admin_service_pb2 import OpenReservation

SECOND = 10**9


@pytest.mark.parametrize(("age_s", "timeout_s", "is_over"), [(2, 1, True), (1, 2, False), (9, 0, False)])
def test_a_hold_past_its_time_is_marked(age_s: int, timeout_s: int, is_over: bool) -> None:
    made = 1_700_000_000 * SECOND
    held = OpenReservation(
        id=b"h" * 16,
        debit_account=b"d" * 16,
        credit_account=b"c" * 16,
        timestamp=made,
        deadline=made + timeout_s * SECOND if timeout_s else 0,
        age_ns=age_s * SECOND,
        group=0,
        decider=1,
    )
    cluster: Any = SimpleNamespace(scale=lambda _: 2, code=lambda _: "EUR")
    (whole,) = holds_of([held])
    assert _json(whole)["is_over"] is is_over
    row = _row(cluster, whole)
    assert any("over, once group 1 has told group 0" in cell for cell in row) is is_over
