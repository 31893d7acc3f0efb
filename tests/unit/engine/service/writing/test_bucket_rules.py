"""Tests when a leader chooses log record format version 9."""

from types import SimpleNamespace
from typing import Any

import pytest

from engine.replication.interface import BUCKET_RULES_FORMAT_LEVEL, LIMITS_FORMAT_LEVEL, ReplicaStatus, Role
from engine.service.writing.bucket_rules import BucketRules
from tests.support.core.buckets import Buckets
from tests.support.core.steps import FarStory


def start_rules(
    machine: Any, peer_level: int = BUCKET_RULES_FORMAT_LEVEL, *, has_outdated_backup: bool = False
) -> BucketRules:
    peer = ReplicaStatus("b", Role.FOLLOWER, 0, 0.0, format_level=peer_level)
    status: Any = SimpleNamespace(replica="a", peers=(peer,))
    return BucketRules(machine, lambda: status, lambda: has_outdated_backup)


def test_the_rules_start_after_the_record_that_brings_the_first_bucket() -> None:
    machine = SimpleNamespace(book=FarStory().twins.book, on_rows=[])
    rules = start_rules(machine)
    assert not rules.are_in_force()
    machine.book = Buckets().twins.book
    machine.on_rows[0](None)
    assert rules.are_in_force()


@pytest.mark.parametrize(
    ("peer_level", "has_outdated_backup", "are_in_force"),
    [
        (BUCKET_RULES_FORMAT_LEVEL, False, True),
        (LIMITS_FORMAT_LEVEL, False, False),
        (BUCKET_RULES_FORMAT_LEVEL, True, False),
    ],
)
def test_stored_buckets_get_the_rules_only_if_every_reader_knows_them(
    peer_level: int, has_outdated_backup: bool, are_in_force: bool
) -> None:
    machine = SimpleNamespace(book=Buckets().twins.book, on_rows=[])
    assert start_rules(machine, peer_level, has_outdated_backup=has_outdated_backup).are_in_force() == are_in_force
