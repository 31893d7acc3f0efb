"""Tests which memory a server moves into huge pages, and the switches that prevent the move."""

import ctypes
import mmap
import os
import re
import subprocess
import sys
from unittest.mock import Mock

import pytest

from engine.host import huge_pages
from engine.host.huge_pages import HUGE_PAGE_BYTES, SWITCH_VARIABLE, find_dense_ranges, move_heap_to_huge_pages


def test_only_mostly_resident_memory_ranges_are_selected_for_huge_pages():
    with mmap.mmap(-1, 4 * HUGE_PAGE_BYTES, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_NOHUGEPAGE)
        base = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        start = -base % HUGE_PAGE_BYTES
        memory.seek(start)
        memory.write(b"x" * (HUGE_PAGE_BYTES * 5 // 4))
        assert [address - base for address in find_dense_ranges() if base <= address < base + len(memory)] == [start]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("switch", "system_setting", "moves"),
    [
        ("", "always [madvise] never", 2),
        ("off", "always [madvise] never", 0),
        ("", "always madvise [never]", 0),
        ("", None, 0),
    ],
)
def test_operator_settings_can_disable_moving_the_heap_to_huge_pages(
    monkeypatch, tmp_path, switch, system_setting, moves
):
    setting_file, libc = tmp_path / "enabled", Mock()
    if system_setting:
        setting_file.write_text(system_setting)
    monkeypatch.setenv(SWITCH_VARIABLE, switch)
    monkeypatch.setattr(huge_pages, "SYSTEM_SETTING_FILE", setting_file)
    monkeypatch.setattr(huge_pages, "DURATION_S_MAX", float("inf"))
    monkeypatch.setattr(huge_pages, "find_dense_ranges", lambda: [0, HUGE_PAGE_BYTES])
    monkeypatch.setattr(huge_pages, "_load_libc", lambda: libc)
    move_heap_to_huge_pages()
    assert libc.madvise.call_count == moves


ALLOCATING_SCRIPT = """
import ctypes
from engine.host import allocator
from engine.host import huge_pages
allocator.configure_allocator()
huge_pages.mark_heap_growth()
buffer = ctypes.create_string_buffer(8 << 20)
print(open("/proc/self/smaps").read())
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("switch", ["", "off"])
def test_new_heap_allocations_are_huge_page_eligible_and_unused_reserve_takes_no_memory(switch):
    if not huge_pages.SYSTEM_SETTING_FILE.exists() or "[never]" in huge_pages.SYSTEM_SETTING_FILE.read_text():
        pytest.skip("transparent huge pages are disabled")
    environment = os.environ | {SWITCH_VARIABLE: switch}
    smaps = subprocess.check_output([sys.executable, "-c", ALLOCATING_SCRIPT], env=environment, text=True)
    heap_ranges = re.findall(r"\[heap\].*?Rss: +(\d+).*?VmFlags:([^\n]*)", smaps, re.DOTALL)
    marked_resident_mib = sum(int(kib) for kib, flags in heap_ranges if " hg" in flags) >> 10
    assert marked_resident_mib in ([0] if switch else range(8, 16))
