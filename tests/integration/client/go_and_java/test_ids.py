"""Tests that the Go and Java clients create and parse ids as the Python client does."""

import random
import sys
import time
import uuid

import pytest

from postingengine import id_of_name
from tests.conformance.driver import Driver

pytestmark = pytest.mark.long


def test_go_and_java_clients_derive_the_same_ids_as_python_for_names_of_every_length(driver: Driver) -> None:
    generator = random.Random(1)
    alphabet = "aZ9:/ \u00e9e\u0301\u0323\u212b\u1100\u1161\u11a8\u034f\ufb01注🧾"
    names = ["x" * length for length in range(1, 390)]  # These lengths cross three block boundaries of the hash.
    names += [f"<{''.join(generator.choices(alphabet, k=20))}>" for _ in range(200)]
    assert [driver.call("parse_id", text=f"name:{name}").get("id") for name in names] == [
        str(id_of_name(name)) for name in names
    ]


def test_go_and_java_clients_reject_the_same_id_names_as_the_python_client(driver: Driver) -> None:
    spaces = [character for character in map(chr, range(sys.maxunicode + 1)) if character.isspace()]
    for name in ["", "name:alice", *(f"{space}a" for space in spaces), *(f"a{space}" for space in spaces)]:
        assert driver.call("parse_id", text=f"name:{name}").get("error") == "invalid", repr(name)
    for name in ("\u200ba", "a\ufeff", "a\u180e"):
        assert driver.call("parse_id", text=f"name:{name}") == {"id": str(id_of_name(name))}


def test_id_derived_from_a_name_with_many_combining_marks_matches_python_or_is_rejected(driver: Driver) -> None:
    name = "a" + "\u0301" * 40
    response = driver.call("parse_id", text=f"name:{name}")
    assert response.get("error") == "invalid" or response["id"] == str(id_of_name(name))


def test_go_and_java_clients_parse_only_complete_uuids_as_ids(driver: Driver) -> None:
    expected = id_of_name("alice")
    for text in (str(expected), str(expected).upper(), expected.hex):
        assert driver.call("parse_id", text=text) == {"id": str(expected)}
    for text in ("", "alice", "1-2-3-4-5", str(expected)[:-1], f"{expected}0", expected.hex + "----", "g" * 32):
        assert driver.call("parse_id", text=text).get("error") == "invalid", text


def test_go_and_java_clients_generate_unique_ascending_uuidv7_ids(driver: Driver) -> None:
    before_ms = time.time_ns() // 1_000_000
    ids = [uuid.UUID(text) for text in driver.call("new_ids", count=20_000)["ids"]]
    after_ms = time.time_ns() // 1_000_000
    assert len(ids) == 20_000
    assert ids == sorted(set(ids))
    assert {(id.version, id.variant) for id in ids} == {(7, uuid.RFC_4122)}
    assert before_ms <= ids[0].int >> 80 <= ids[-1].int >> 80 <= after_ms
