import hashlib
from itertools import pairwise

import numpy as np
import pytest

from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.digests import HEAD_WORDS, LANES, ROW_WORDS, digest_all, digest_encodings
from engine.core.cross_group.plan import DIGEST_BYTES, DIGEST_PERSON, LegGroups, TransactionPlan, build_transaction


@pytest.mark.parametrize("count", [0, 1, 2, LANES - 1, LANES, LANES + 1, 5 * LANES + 7])
def test_vectorized_digests_match_hashlib_blake2b(count: int) -> None:
    messages = np.random.default_rng(count).integers(0, 1 << 64, (count, HEAD_WORDS + ROW_WORDS), np.uint64)
    digests = np.zeros((count, 2), np.uint64)
    heads, rows = messages[:, :HEAD_WORDS].copy(), messages[:, HEAD_WORDS:].copy()
    rows.setflags(write=False)
    digest_all(heads, rows, digests)
    expected = [
        hashlib.blake2b(one.tobytes(), digest_size=DIGEST_BYTES, person=DIGEST_PERSON).digest() for one in messages
    ]
    assert [one.tobytes() for one in digests] == expected


@pytest.mark.parametrize("count", [1, LANES, LANES + 1, 512])
def test_digests_of_messages_of_every_length_match_hashlib_blake2b(count: int) -> None:
    source = np.random.default_rng(count)
    ends = np.append(0, source.permutation(np.arange(1, 513))[:count].cumsum())
    halves, digests = source.integers(0, 1 << 32, ends[-1], np.uint32), np.zeros((count, 2), np.uint64)
    assert digest_encodings(halves, ends, digests)
    assert [digest.tobytes() for digest in digests] == [
        hashlib.blake2b(halves[start:end], digest_size=DIGEST_BYTES, person=DIGEST_PERSON).digest()
        for start, end in pairwise(ends)
    ]


def test_long_message_is_left_to_hashlib() -> None:
    assert not digest_encodings(np.zeros(600, np.uint32), np.array([0, 36, 600]), np.zeros((2, 2), np.uint64))


@pytest.mark.parametrize("count", [1, 7, 8, 100])
def test_batched_digests_match_plan_digests_for_any_batch_size(count: int) -> None:
    source = np.random.default_rng(count)
    words = source.integers(0, 1 << 64, (count, 16), np.uint64)
    words[:, 15] &= np.uint64(0xFFFF_FFFF_00FF_FFFF)  # no flags: a chain of one leg each
    sides, deciders = source.integers(0, 1024, (count, 2), np.uint16), source.integers(0, 1024, count, np.uint16)
    found = batched_digests(words, sides, deciders)
    plans = [
        TransactionPlan((LegGroups(*side),), decider)
        for side, decider in zip(sides.tolist(), deciders.tolist(), strict=True)
    ]
    assert [one.tobytes() for one in found] == [
        build_transaction(row.tobytes(), plan).digest for row, plan in zip(words, plans, strict=True)
    ]
