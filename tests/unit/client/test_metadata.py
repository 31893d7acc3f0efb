"""Validation and encoding of metadata in the client."""

import copy
import json
import pickle
from typing import Any

import pytest

from postingengine import Account, AccountUpdate, InvalidItem, Metadata, Transfer
from postingengine.common.metadata import check_metadata
from postingengine.common.texts import Record
from postingengine.common.transfers import pack_transfer
from postingengine.messages import account_message, update_message
from postingengine.v1.posting_service_pb2 import PostTransfersRequest

A, B, ID = (bytes([number]) * 16 for number in (1, 2, 3))


def pack(**fields: Any) -> bytes:
    return pack_transfer(Transfer(A, B, 5, 1, id=ID, **fields), 5)


@pytest.mark.parametrize(
    "metadata",
    [
        {str(number): "" for number in range(20)},
        {"k" * 40: "v" * 500},
        {"ä" * 20: "ö" * 250},
        {"a": "x" * 500, "b": "y" * 500, "c": "z" * 21},
        {"query": "a=b&c=d", "with space": "\N{NO-BREAK SPACE}"},
    ],
)
def test_metadata_at_the_limits_is_accepted(metadata: dict[str, str]) -> None:
    assert check_metadata(metadata) == metadata


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({str(number): "" for number in range(21)}, "21 pairs, more than 20"),
        ({"k" * 41: ""}, "41 bytes as UTF-8, more than 40"),
        ({"ä" * 21: ""}, "42 bytes as UTF-8, more than 40"),
        ({"k": "v" * 501}, r"metadata\['k'\] has 501 bytes"),
        ({"a": "x" * 500, "b": "y" * 500, "c": "ü" * 11}, "1025 bytes of keys and values"),
        ({"": "v"}, "empty key"),
        ({"a=b": "c"}, 'contains "="'),
        ({"k": "a\0b"}, "control character"),
        ({"k\n": "v"}, "control character"),
        ({"k": "\ud800"}, "unpaired surrogate"),
        ({"order": 17}, r"metadata\['order'\] is a int"),
        ({17: "order"}, "keys must be str"),
        ([], "must be a mapping"),
        ("order=17", "must be a mapping"),
    ],
)
def test_invalid_metadata_is_refused_before_it_is_sent(metadata: Any, message: str) -> None:
    with pytest.raises(InvalidItem, match=message):
        pack(metadata=metadata)
    with pytest.raises(InvalidItem, match=message):
        account_message(Account(A, 1, metadata=metadata), 0)
    with pytest.raises(InvalidItem, match=message):
        update_message(AccountUpdate(A, 1, 1, metadata=metadata), 0)


def test_packed_transfer_depends_on_its_metadata_but_not_on_the_key_order() -> None:
    assert pack(metadata={"a": "1", "b": "2"}) == pack(metadata={"b": "2", "a": "1"})
    assert pack(metadata={}) == pack()
    variants: list[dict[str, Any]] = [
        {},
        {"metadata": {"a": "1"}},
        {"metadata": {"a1": ""}},
        {"metadata": {"a": "1", "b": "2"}},
        {"metadata": {"b": "2"}, "description": "a=1"},
        {"metadata": {"a": "1"}, "reference": "r"},
    ]
    assert len({pack(**fields) for fields in variants}) == len(variants)


def test_server_without_metadata_support_cannot_silently_drop_the_metadata_of_a_transfer() -> None:
    record = pack(metadata={"order": "17"})
    assert isinstance(record, Record)
    (text,) = PostTransfersRequest.FromString(record.texts).texts
    assert not text.key  # Such an engine rejects a request with an empty key.


def test_metadata_object_is_an_immutable_serializable_dictionary() -> None:
    metadata = Metadata({"order": "17"})
    with pytest.raises(TypeError, match="cannot be modified"):
        metadata["order"] = "18"
    assert metadata | {"tier": "gold"} == {"order": "17", "tier": "gold"}
    assert pickle.loads(pickle.dumps(metadata)) == copy.deepcopy(metadata) == json.loads(json.dumps(metadata))
    assert len({Transfer(A, B, 5, 1, id=ID, metadata=pairs) for pairs in (metadata, {"order": "17"})}) == 1
