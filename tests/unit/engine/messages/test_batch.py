"""Tests when the packed transfers of a request are copied."""

import numpy as np
import pytest

from engine.core.formats.records import KIND_SHIFT, LAST_WORD, RECORD_WORDS, Kind
from engine.core.routing.batch_routing import are_unflagged_posts
from engine.messages.batch import read_batch
from postingengine.v1.posting_service_pb2 import PostTransfersRequest


@pytest.mark.parametrize(
    ("last_kind", "in_place", "is_copied"),
    [(Kind.POST, True, False), (Kind.POST, False, True), (Kind.CREATE_ACCOUNT, True, True)],
)
def test_request_parsing_is_zero_copy_only_for_batches_of_simple_transfers(last_kind, in_place, is_copied):
    rows = np.random.default_rng(1).integers(1, 100, (3, RECORD_WORDS), np.uint64)
    rows[:, LAST_WORD] = np.array([Kind.POST, Kind.POST, last_kind], np.uint64) << KIND_SHIFT
    request = PostTransfersRequest(packed=rows.tobytes()).SerializeToString()

    words = read_batch(request, stays_in_place=are_unflagged_posts if in_place else None).words

    assert words.tolist() == rows.tolist()
    assert np.shares_memory(words, np.frombuffer(request, np.uint8)) is not is_copied
    assert words.flags.writeable is words.flags.aligned is is_copied
