"""Tests that a server's threads reuse each other's freed memory."""

import os
import platform
import subprocess
import sys

import pytest

from engine.host.allocator import SETTINGS

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")

BUFFER_PAGES = 2048
COUNT_FAULTS_OF_SECOND_THREAD = f"""
import resource, threading
from engine.host.allocator import configure_allocator

def use_buffer():
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    b"x" * ({BUFFER_PAGES} * 4096)
    print(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)

configure_allocator()
use_buffer()
threading.Thread(target=use_buffer).start()
"""


def count_page_faults(**settings):
    """Return the page faults of the main thread's buffer, and those of another thread's buffer after it was freed."""
    variables = {setting.variable for setting in SETTINGS}
    environment = {name: value for name, value in os.environ.items() if name not in variables} | settings
    command = [sys.executable, "-c", COUNT_FAULTS_OF_SECOND_THREAD]
    return map(int, subprocess.run(command, env=environment, capture_output=True, check=True).stdout.split())


def test_allocator_lets_a_thread_reuse_memory_freed_by_another_thread_with_few_page_faults():
    first, second = count_page_faults()
    assert second < first / 4


def test_malloc_arena_max_environment_variable_overrides_the_servers_allocator_tuning():
    first, second = count_page_faults(MALLOC_ARENA_MAX="8")
    assert second > first / 4
