import os
import resource
from pathlib import Path

import pytest

from engine.host import memory

MIB = 1 << 20


@pytest.fixture(autouse=True)
def resource_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[int, int]:
    """Replace the system's folders by `tmp_path`, and its resource limits by the returned dictionary."""
    limits = dict[int, int]()
    monkeypatch.setattr(memory, "PROCESS_FOLDER", tmp_path)
    monkeypatch.setattr(memory, "CGROUP_FOLDER", tmp_path)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY), 0))
    return limits


@pytest.mark.parametrize(
    "files",
    [
        {"cgroup": "0::/a/b", "a/b/memory.max": "max", "a/memory.max": 64 * MIB},
        {"cgroup": "0::/a", "a/memory.max": 96 * MIB, "a/memory.high": 64 * MIB},
        {"cgroup": "0::/", "memory.max": 64 * MIB},
        {"cgroup": "5:cpu:/a\n4:memory:/docker/1", "a/memory.max": MIB, "memory/memory.limit_in_bytes": 64 * MIB},
        {"cgroup": "4:memory:/task/node", "memory/memory.stat": f"rss 1\nhierarchical_memory_limit {64 * MIB}"},
    ],
)
def test_lowest_limit_of_the_control_group_and_its_ancestors_applies(tmp_path: Path, files: dict[str, object]) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory.find_memory_bytes_max() == 64 * MIB
    assert memory.find_memory_bytes_max(sharing_count=4) == 16 * MIB


def test_resource_limits_apply_without_the_address_space_of_files(resource_limits: dict[int, int]) -> None:
    assert memory.find_memory_bytes_max(1 << 50) == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    resource_limits[resource.RLIMIT_AS] = 300 * MIB
    assert memory.find_memory_bytes_max(100 * MIB) == 100 * MIB
    resource_limits[resource.RLIMIT_DATA] = 80 * MIB
    assert memory.find_memory_bytes_max(100 * MIB) == 40 * MIB


def test_used_memory_omits_mapped_files(tmp_path: Path) -> None:
    assert memory.read_used_memory_bytes() == 0
    (tmp_path / "statm").write_text("9000 700 200 1 0 800 0\n")
    assert memory.read_used_memory_bytes() == 500 * os.sysconf("SC_PAGE_SIZE")
