"""Tests how a replica notices that its group has a bucket of a split account."""

from types import SimpleNamespace

from engine.service.bucket_scanner import BucketScanner
from tests.support.core.buckets import Buckets
from tests.support.core.steps import FarStory


def test_replica_detects_its_first_split_account_right_after_applying_the_split():
    machine = SimpleNamespace(ledger_state=FarStory().twins.ledger_state, on_rows=[])
    scanner = BucketScanner(machine)
    assert not scanner.has_buckets
    machine.ledger_state = Buckets().twins.ledger_state
    machine.on_rows[0](None)
    assert scanner.has_buckets


def test_replica_detects_existing_split_accounts_at_startup():
    assert BucketScanner(SimpleNamespace(ledger_state=Buckets().twins.ledger_state, on_rows=[])).has_buckets
