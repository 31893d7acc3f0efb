"""Tests that the garbage collector is paused only while a server imports its modules."""

import gc
import subprocess
import sys
from unittest.mock import Mock

import pytest

from cli.cluster.server_imports import import_without_collections


def test_garbage_collector_is_paused_during_server_imports_and_freezes_their_objects(monkeypatch):
    monkeypatch.setattr(gc, "freeze", Mock())
    with import_without_collections():
        assert not gc.isenabled()
        gc.freeze.assert_not_called()
    assert gc.isenabled()
    gc.freeze.assert_called_once()


def test_garbage_collector_is_re_enabled_after_a_failed_module_import():
    with pytest.raises(ImportError), import_without_collections():
        raise ImportError
    assert gc.isenabled()


def test_only_threads_that_start_after_the_import_count() -> None:
    """An emulator has a thread of its own before Python starts, which must not keep the fork server from running."""
    program = """
import threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
from cli.cluster.server_imports import has_started_threads
print(has_started_threads())
threading.Thread(target=threading.Event().wait, daemon=True).start()
print(has_started_threads())
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert output.split() == ["False", str(sys.platform == "linux")]
