"""Tests that an overload changes the garbage collector's threshold only while it lasts."""

import gc

import pytest

from postingengine.sending import full_collections
from postingengine.sending.full_collections import THRESHOLD_FACTOR, FullCollections


@pytest.fixture(autouse=True)
def own_collector():
    thresholds, callbacks = gc.get_threshold(), gc.callbacks[:]
    gc.callbacks.clear()
    gc.set_threshold(700, 10, 7)
    if gc.get_threshold()[2] != 7:
        pytest.skip("this Python collects incrementally")
    yield
    gc.set_threshold(*thresholds)
    gc.callbacks[:] = callbacks


@pytest.mark.parametrize(("new_threshold", "final_threshold"), [(None, 7), (33, 33)])
def test_program_gets_its_threshold_back_after_the_overload(monkeypatch, new_threshold, final_threshold):
    collections = FullCollections()
    monkeypatch.setattr(full_collections, "DEFERRAL_S", 3600)
    collections.defer()
    collections.defer()
    gc.collect(0)
    assert gc.get_threshold() == (700, 10, 7 * THRESHOLD_FACTOR)
    if new_threshold:
        gc.set_threshold(700, 10, new_threshold)
    monkeypatch.setattr(full_collections, "DEFERRAL_S", 0)
    collections.defer()
    gc.collect(0)
    assert gc.get_threshold() == (700, 10, final_threshold) and len(gc.callbacks) == 1
