"""Builds the TypeScript client for tests."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

NODE_VERSION_MIN: Final = 20
COMMAND_S_MAX: Final = 240
INSTALL_OPTIONS: Final = ("--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline")


def run(folder: Path, *command: str, environment: Mapping[str, str] | None = None) -> str:
    """Run a command that must succeed, and return its standard output."""
    process = _run_unchecked(folder, command, environment or {})
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


def install_locked_packages(folder: Path) -> None:
    """Install the packages of a project's lock file, or skip the test if the registry is unavailable."""
    process = _run_unchecked(folder, ("npm", "ci", *INSTALL_OPTIONS), {})
    if process.returncode:
        assert "EUSAGE" not in process.stderr, process.stderr  # The lock file does not match package.json.
        pytest.skip(f"npm cannot install the packages: {process.stderr.strip()[-500:]}")


def build_client(folder: Path, tests: Path | None = None) -> Path:
    """Build a copy of the client under `folder`, and return the package's directory.

    Tests build in a copy, because several of them may run at once. Skips the test if Node.js is missing or too old.
    """
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node and npm are not installed")
    version = run(folder, "node", "--version").strip()
    if int(version.lstrip("v").split(".")[0]) < NODE_VERSION_MIN:
        pytest.skip(f"node is {version}; the client needs {NODE_VERSION_MIN}")
    package = folder / "client/typescript"
    shutil.copytree(ROOT / "client/typescript", package, ignore=shutil.ignore_patterns("node_modules", "dist"))
    shutil.copytree(ROOT / "proto", folder / "proto")
    if tests is not None:
        shutil.rmtree(package / "test")
        shutil.copytree(tests, package / "test")
    install_locked_packages(package)
    run(package, "npm", "run", "build")
    return package


def _run_unchecked(
    folder: Path, command: tuple[str, ...], environment: Mapping[str, str]
) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
