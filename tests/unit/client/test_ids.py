"""Tests the accepted forms of ids and the ordering of newly generated ids."""

import os
import pickle
import threading
import time
import uuid

import pytest

from operations.common.values import parse_id
from postingengine import IdBytes, as_id, id_of_name, new_id
from postingengine.common.ids import IdSource


def test_bytes_uuid_and_integer_forms_convert_to_the_same_id() -> None:
    value = uuid.uuid4()
    assert as_id(value) == as_id(value.bytes) == as_id(value.int) == value.bytes


@pytest.mark.parametrize("value", [b"", bytes(15), bytes(17), -1, 1 << 128])
def test_id_of_the_wrong_size_is_rejected_with_the_field_name(value: bytes | int) -> None:
    with pytest.raises(ValueError, match="debit"):
        as_id(value, "debit")


@pytest.mark.parametrize(("value", "kind"), [("0" * 16, "str"), (True, "bool"), (1.0, "float"), (None, "NoneType")])
def test_string_boolean_and_float_ids_raise_type_error(value: object, kind: str) -> None:
    with pytest.raises(TypeError, match=f"credit is a {kind}"):
        as_id(value, "credit")  # type: ignore[arg-type]


@pytest.mark.long
def test_new_ids_ascend_bytewise_and_never_repeat() -> None:
    ids = [new_id().bytes for _ in range(20_000)]
    assert ids == sorted(set(ids))


def test_new_ids_are_uuid_v7_with_the_current_timestamp_as_prefix() -> None:
    before, made, after = time.time_ns() // 1_000_000, new_id(), time.time_ns() // 1_000_000
    assert (made.version, made.variant) == (7, uuid.RFC_4122)
    assert before <= made.int >> 80 <= after + 1


def test_ids_ascend_when_the_clock_is_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    source = IdSource()
    first = source.new()
    monkeypatch.setattr(time, "time_ns", lambda: 1)
    assert first < source.new() < source.new()


def test_threads_never_get_the_same_id() -> None:
    source, made = IdSource(), list[list[bytes]]()
    threads = [threading.Thread(target=lambda: made.append([source.new() for _ in range(3000)])) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({one for ids in made for one in ids}) == 12_000
    assert all(ids == sorted(ids) for ids in made)


@pytest.mark.long
def test_forked_child_does_not_continue_the_parent_id_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: now)
    new_id()
    receive, send = os.pipe()
    child = os.fork()
    if not child:
        os.write(send, new_id().bytes)
        os._exit(0)
    os.waitpid(child, 0)
    of_child, of_parent = uuid.UUID(bytes=os.read(receive, 16)), new_id()
    os.close(receive)
    os.close(send)
    assert abs(of_child.int - of_parent.int) > 1 << 20


def test_client_and_cli_derive_the_same_id_from_a_name() -> None:
    assert id_of_name("alice").bytes == parse_id("name:alice")
    assert str(id_of_name("Trading:USD")) == "d8ff8031-175a-8cc5-86a9-2b51269ac6c4"


def test_id_of_name_normalizes_unicode_and_rejects_surrounding_whitespace_or_a_name_prefix() -> None:
    assert id_of_name("Caf\N{LATIN SMALL LETTER E WITH ACUTE}") == id_of_name("Cafe\N{COMBINING ACUTE ACCENT}")
    for name in ("alice ", "\talice", "name:alice"):
        with pytest.raises(ValueError, match="write 'alice'"):
            id_of_name(name)


def test_returned_id_compares_and_prints_as_a_uuid() -> None:
    made = new_id()
    back = IdBytes(made.bytes)
    assert back == made and made == back and back.uuid == made
    assert (back != made, made != back) == (False, False)
    assert back != new_id() and new_id() != back and back != str(made)
    assert f"{back} {back!r}" == f"{made} IdBytes('{made}')"


def test_returned_id_can_look_up_dicts_keyed_by_bytes_or_uuid() -> None:
    number, made = 7, new_id()
    for one in (made, made.bytes, number):
        back = IdBytes(as_id(one))
        assert {as_id(one): "order"}[back] == "order" and {uuid.UUID(bytes=as_id(one)): "order"}[back.uuid] == "order"


def test_returned_id_behaves_as_bytes() -> None:
    made = new_id()
    back = IdBytes(made.bytes)
    assert back == made.bytes and made.bytes == back and back != bytes(16)
    assert {made.bytes: 1}[back] == 1 and back.hex() == made.hex and back[:4] == made.bytes[:4]
    assert pickle.loads(pickle.dumps(back)) == made
    assert as_id(back) == made.bytes


def test_returned_ids_stay_compatible_with_set_lookups_by_bytes_or_uuid() -> None:
    sent = new_id()
    stored_as_text, stored_as_bytes = uuid.UUID(str(sent)), bytes.fromhex(sent.hex)
    returned = IdBytes(stored_as_bytes)
    assert returned == sent
    assert returned in {stored_as_bytes}
    assert sent in {stored_as_text}
    assert returned.uuid in {sent}
