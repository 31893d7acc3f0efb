"""Tests the encodings of account controls in commands and in texts."""

from random import Random

from engine.core.accounts.controls import ControlChanges, decode_control_changes, with_controls
from engine.core.accounts.velocity_limits import (
    NO_LIMIT,
    decode_limits,
    decode_zone_number,
    names_velocity_limits,
    with_limits,
)
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind, as_words
from engine.core.formats.texts import TextKind, add_block_reasons, resolve_reference

UPDATE = Event(b"u" * 16, Kind.UPDATE_ACCOUNT, b"a" * 16, ledger=1, timeout_or_version=1)


def test_controls_and_velocity_limits_survive_sharing_one_command() -> None:
    random = Random(1)
    for _ in range(200):
        blocks = (random.choice((None, True, False)), random.choice((None, True, False)))
        balance_max = random.choice((NO_LIMIT, 0, 10**14 - 1, 17 * 10**37))
        changes = ControlChanges(blocks, balance_max, random.randrange(3), random.random() < 0.5)
        limits = [random.choice((None, NO_LIMIT, 0, 10**10 - 1, 17 * 10**37)) for _ in range(6)]
        zone = random.randrange(64)
        command = with_limits(with_controls(UPDATE, changes), limits, zone)
        assert (decode_control_changes(command), decode_limits(command)) == (changes, limits)
        assert decode_zone_number(command) == zone


def test_command_with_only_controls_names_no_velocity_limits() -> None:
    with_largest_limits = as_words(pack(with_limits(UPDATE, [10**14 - 1] * 6, 63)))
    with_block = as_words(pack(with_controls(UPDATE, ControlChanges(blocks=(True, None)))))
    assert (names_velocity_limits(with_largest_limits), names_velocity_limits(with_block)) == (True, False)


def test_the_stored_forms_of_controls_are_pinned() -> None:
    command = with_controls(UPDATE, ControlChanges((True, False), 1500, added_limit=1))
    command = with_limits(command, [1, None, None, None, None, NO_LIMIT], zone=33)
    assert (command.flags, command.effective_at) == (128, 0x8190_0000_0000_01E3)
    assert (command.credit + command.followed).hex(" ", 8) == (
        "2100000000020000 0000000000000000 00000000007c0000 0000000000000040"
    )
    text = add_block_reasons(bytes([TextKind.NEW_METADATA]) + bytes(16) + b"\0tier=1", ("a=b", ""))
    assert text == b"\x08" + bytes(16) + b"\0kind=6\0debits=a=b\0credits=\0tier=1"
    texts = resolve_reference(b"key", {b"key": text})
    assert (texts.block_reasons, texts.metadata, texts.new_description) == (("a=b", ""), (("tier", "1"),), None)
