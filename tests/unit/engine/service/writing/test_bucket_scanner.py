"""Tests how a replica notices that its group has a bucket of a split account."""

from types import SimpleNamespace

from engine.service.writing.bucket_scanner import BucketScanner
from tests.support.core.buckets import Buckets
from tests.support.core.steps import FarStory


def test_the_first_bucket_is_noticed_after_the_record_that_creates_it():
    machine = SimpleNamespace(ledger_state=FarStory().twins.ledger_state, on_rows=[])
    scanner = BucketScanner(machine)
    assert not scanner.has_buckets
    machine.ledger_state = Buckets().twins.ledger_state
    machine.on_rows[0](None)
    assert scanner.has_buckets


def test_stored_buckets_are_noticed_at_startup():
    assert BucketScanner(SimpleNamespace(ledger_state=Buckets().twins.ledger_state, on_rows=[])).has_buckets
