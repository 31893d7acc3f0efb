"""Builds the TypeScript client for tests."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.support.clients.builds import build_once
from tests.support.paths import ROOT

PACKAGE: Final = "client/typescript"
BUILD_OUTPUTS: Final = ("node_modules", "dist")
NODE_VERSION_MIN: Final = 26
COMMAND_S_MAX: Final = 240
INSTALL_OPTIONS: Final = ("--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline")
SERVER_STREAM_TYPES: Final = """export {};
declare module "node:http2" { interface Http2Stream { respond(headers?: object, options?: object): void } }
"""
"""Lets an earlier release's mock servers compile, because Node's types now omit this method of their streams."""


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
    """Copy the built client into `folder`, and return the package's directory.

    Each test gets a copy, because tests add files to the package. Skips the test if Node.js is missing or too old.
    """
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node and npm are not installed")
    version = run(folder, "node", "--version").strip()
    if int(version.lstrip("v").split(".")[0]) < NODE_VERSION_MIN:
        pytest.skip(f"node is {version}; the client needs {NODE_VERSION_MIN}")
    sources = [path for path in sorted((ROOT / PACKAGE).iterdir()) if path.name not in BUILD_OUTPUTS]
    build = build_once("typescript", version, [*sources, ROOT / "proto/postingengine"], _compile)
    package = shutil.copytree(build, folder, symlinks=True, dirs_exist_ok=True) / PACKAGE
    if tests is not None:
        for replaced in ("test", "dist"):
            shutil.rmtree(package / replaced)
        shutil.copytree(tests, package / "test")
        (package / "test/http2.d.ts").write_text(SERVER_STREAM_TYPES)
        run(package, "npm", "run", "build")
    return package


def _compile(folder: Path) -> None:
    package = shutil.copytree(ROOT / PACKAGE, folder / PACKAGE, ignore=shutil.ignore_patterns(*BUILD_OUTPUTS))
    shutil.copytree(ROOT / "proto", folder / "proto")
    install_locked_packages(package)
    run(package, "npm", "run", "build")


def _run_unchecked(
    folder: Path, command: tuple[str, ...], environment: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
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
