"""Tests that a page which decodes its transfers on first use behaves as a decoded page does."""

import copy
import json
import operator
import pickle
from unittest.mock import patch

import numpy as np
import pytest

from postingengine import lazy_pages
from postingengine.accounts import ReadPoint
from postingengine.finding import TransferPage
from postingengine.messages import stored_transfer
from postingengine.v1 import transfer_pb2

READ_AT = (ReadPoint(0, 7, 8),)
MESSAGES = [
    transfer_pb2.StoredTransfer(
        transfer=transfer_pb2.Transfer(id=bytes([number]) * 16, kind=1), outcome=1, timestamp=number
    )
    for number in (3, 1, 2)
]
FIRST = stored_transfer(MESSAGES[0])


def build_lazy() -> TransferPage:
    return lazy_pages.build_lazy_page(MESSAGES, READ_AT)


def build_decoded() -> TransferPage:
    return TransferPage(map(stored_transfer, MESSAGES), READ_AT)


def unpack(page):
    first, *others = page
    return first, others


USES = {
    "index": lambda page: page[-1],
    "slice": lambda page: page[1:],
    "iterate": list,
    "reverse": lambda page: list(reversed(page)),
    "unpack": unpack,
    "tuple": tuple,
    "contains": lambda page: (FIRST in page, page.index(FIRST), page.count(FIRST)),
    "repr": lambda page: f"{page}",
    "equal": lambda page: page == build_decoded(),
    "equal-from-the-left": lambda page: build_decoded() == page,
    "equal-to-a-list": lambda page: list(build_decoded()) == page,
    "equal-to-a-lazy-page": lambda page: page == build_lazy(),
    "add-from-the-left": lambda page: operator.add([FIRST], page),
    "add-a-lazy-page": lambda page: page + build_lazy(),
    "extend-a-list": lambda page: operator.iadd([FIRST], page),
    "multiply": lambda page: 2 * page,
    "pop": lambda page: page.pop(),
    "append": lambda page: page.append(FIRST),
    "sort": lambda page: page.sort(key=lambda stored: stored.timestamp),
    "copy": lambda page: (copy.copy(page), copy.deepcopy(page).read_at, page.copy()),
    "pickle": pickle.dumps,
    "json": lambda page: json.dumps(page, default=str),
    "numpy": lambda page: np.array(page, object).tolist(),
}


@pytest.mark.parametrize("use", USES)
def test_first_use_of_a_lazy_page_has_the_result_of_a_decoded_page(use: str) -> None:
    lazy, decoded = build_lazy(), build_decoded()
    assert USES[use](lazy) == USES[use](decoded)
    assert type(lazy) is TransferPage
    assert lazy == decoded


def test_length_and_read_points_need_no_decoding_and_items_are_decoded_once() -> None:
    with patch.object(lazy_pages, "stored_transfer", wraps=stored_transfer) as decode:
        page = build_lazy()
        assert (len(page), bool(page), page.read_at, isinstance(page, TransferPage)) == (3, True, READ_AT, True)
        assert decode.call_count == 0
        assert page[0] is next(iter(page))
        assert decode.call_count == len(MESSAGES)
