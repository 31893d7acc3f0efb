"""Tests that the fields in a row's last word are at the offsets that the record format defines."""

import numpy as np

from engine.core.records import RECORD, codes_of, flags_of, kinds_of, outcomes_of

FIELDS = {"code": codes_of, "kind": kinds_of, "flags": flags_of, "outcome": outcomes_of}


def test_each_field_is_that_of_the_record() -> None:
    rows = np.frombuffer(np.random.default_rng(1).bytes(50 * RECORD.itemsize), RECORD)
    words = rows.view(np.uint64).reshape(-1, 16)[:, 15]
    for name, field in FIELDS.items():
        assert field(words).tolist() == rows[name].tolist(), name
