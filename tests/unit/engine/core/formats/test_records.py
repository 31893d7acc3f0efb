"""Tests that the fields in a row's last word are at the offsets that the record format defines."""

import numpy as np

from engine.core.formats.records import RECORD_DTYPE, extract_codes, extract_flags, extract_kinds, extract_outcomes

FIELDS = {"code": extract_codes, "kind": extract_kinds, "flags": extract_flags, "outcome": extract_outcomes}


def test_bit_field_accessors_match_the_binary_layout_of_a_transfer_record() -> None:
    rows = np.frombuffer(np.random.default_rng(1).bytes(50 * RECORD_DTYPE.itemsize), RECORD_DTYPE)
    words = rows.view(np.uint64).reshape(-1, 16)[:, 15]
    for name, field in FIELDS.items():
        assert field(words).tolist() == rows[name].tolist(), name
