"""Tests where compiled machine code is looked up and cached, for different installations and permissions."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.core.compiler import machine_code
from engine.core.compiler.machine_code import (
    COMPILED_FOLDERS,
    ENGINE_FOLDER,
    compute_marker_name,
    find_cache_root,
    is_cache_complete,
)


@pytest.fixture(autouse=True)
def fresh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An installation below `tmp_path` whose user has a home there, and nothing compiled yet."""
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(machine_code, "ENGINE_FOLDER", tmp_path / "engine")
    monkeypatch.setattr(machine_code, "SHIPPED_CACHE_FOLDER", tmp_path / "engine" / "machine_code")
    monkeypatch.setattr(machine_code.tempfile, "tempdir", str(tmp_path))
    forget()
    yield
    forget()  # later tests start processes, and tell them the place


def forget() -> None:
    find_cache_root.cache_clear()
    compute_marker_name.cache_clear()


def test_cache_key_covers_every_jit_source_file() -> None:
    sources = [path for path in ENGINE_FOLDER.rglob("*.py") if "jit import " in path.read_text()]
    assert sources
    assert not [
        path for path in sources if not any(path.is_relative_to(ENGINE_FOLDER / room) for room in COMPILED_FOLDERS)
    ]


def blocked(folder: Path) -> None:
    """Nobody can make a folder where a file stands, not even the superuser."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    folder.touch()


def test_cache_defaults_to_the_package_pycache_if_writable(tmp_path: Path) -> None:
    assert find_cache_root() == tmp_path / "engine" / "__pycache__"
    assert not is_cache_complete()


@pytest.mark.parametrize("configured_folder", ["", "cache-of-another-program"])
def test_precompiled_code_from_a_wheel_takes_precedence(tmp_path: Path, monkeypatch, configured_folder) -> None:
    monkeypatch.setenv("NUMBA_CACHE_DIR", configured_folder)
    (tmp_path / "engine" / "machine_code").mkdir(parents=True)
    (tmp_path / "engine" / "machine_code" / compute_marker_name()).touch()
    assert find_cache_root() == tmp_path / "engine" / "machine_code"
    assert is_cache_complete()


def test_precompiled_wheel_code_is_ignored_after_the_sources_change(tmp_path: Path) -> None:
    (tmp_path / "engine" / "machine_code").mkdir(parents=True)
    (tmp_path / "engine" / "machine_code" / compute_marker_name()).touch()
    (tmp_path / "engine" / "core").mkdir()
    (tmp_path / "engine" / "core" / "rules.py").write_text("ONE = 1\n")
    forget()
    assert find_cache_root() == tmp_path / "engine" / "__pycache__"


def test_read_only_installation_uses_the_user_cache_folder(tmp_path: Path) -> None:
    blocked(tmp_path / "engine" / "__pycache__")
    assert find_cache_root() == tmp_path / "home" / ".cache" / "posting-engine"


def test_cache_falls_back_to_a_private_temp_folder_without_a_home(tmp_path: Path) -> None:
    blocked(tmp_path / "engine" / "__pycache__")
    blocked(tmp_path / "home")
    assert find_cache_root() == tmp_path / f"posting-engine-{os.getuid()}"
    assert find_cache_root().stat().st_mode & 0o777 == 0o700


def test_a_temporary_folder_that_others_can_write_to_is_not_trusted(tmp_path: Path) -> None:
    blocked(tmp_path / "engine" / "__pycache__")
    blocked(tmp_path / "home")
    open_to_all = tmp_path / f"posting-engine-{os.getuid()}"
    open_to_all.mkdir()
    open_to_all.chmod(0o777)
    assert find_cache_root() != open_to_all
    assert find_cache_root().stat().st_mode & 0o777 == 0o700


def test_numba_cache_dir_overrides_the_cache_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "told"))
    assert find_cache_root() == tmp_path / "told"


def test_inaccessible_user_cache_folder_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As another user's; not even the superuser can look into a folder whose name is too long."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ("x" * 300)))
    assert find_cache_root() == tmp_path / "engine" / "__pycache__"
