"""Tests the TypeScript client by building it and running it with Node.js against a live cluster."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from postingengine.testing import Engine
from tests.support.paths import ROOT

pytestmark = pytest.mark.long

CLIENT = ROOT / "client" / "typescript"
NODE_VERSION_MIN = 20
INSTALL_S_MAX, TEST_S_MAX = 240, 120


SHOP = """
import { newId, PostingClient } from "posting-engine-client";

const [address, ca, cert, key] = process.argv.slice(2);
const client = new PostingClient(address, { ca, cert, key });
console.log((await client.createAccount({ id: newId(), ledger: 1 })).outcome);
client.close();
"""


def npm(
    *arguments: str, within_s: float, folder: Path = CLIENT, **environment: str
) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        ["npm", *arguments],
        cwd=folder,
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=within_s,
        check=False,
    )


def require_packages() -> None:
    """Install what the lock file names, unless it is there; skips the test where that cannot be."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node and npm are not installed")
    version = subprocess.run(["node", "--version"], capture_output=True, text=True, check=True).stdout.strip()
    if int(version.lstrip("v").split(".")[0]) < NODE_VERSION_MIN:
        pytest.skip(f"node is {version}; the client needs {NODE_VERSION_MIN}")
    installed, locked = CLIENT / "node_modules" / ".package-lock.json", CLIENT / "package-lock.json"
    if not installed.exists() or installed.stat().st_mtime < locked.stat().st_mtime:
        done = npm("ci", "--ignore-scripts", "--no-audit", "--no-fund", within_s=INSTALL_S_MAX)
        if done.returncode:
            pytest.skip(f"npm cannot install the client's packages: {done.stderr.strip()[-500:]}")


def test_the_typescript_client_does_what_its_tests_say(posting_engine: Engine) -> None:
    require_packages()
    done = npm("test", within_s=TEST_S_MAX, POSTING_ENGINE=posting_engine.address)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_project_that_installs_it_from_its_folder_speaks_tls(tmp_path: Path) -> None:
    require_packages()
    with Engine(secure=True) as engine:
        shown = {f"POSTING_ENGINE_{name.upper()}": str(path) for name, path in engine.certificates.items()}
        done = npm("test", within_s=TEST_S_MAX, POSTING_ENGINE=engine.address, **shown)
        assert done.returncode == 0, done.stdout + done.stderr
        (tmp_path / "package.json").write_text('{"name": "shop", "version": "1.0.0", "type": "module"}')
        (tmp_path / "shop.js").write_text(SHOP)
        # Its own copy of gRPC's package, as most services have one.
        installed = npm("install", "@grpc/grpc-js", str(CLIENT), within_s=INSTALL_S_MAX, folder=tmp_path)
        assert installed.returncode == 0, installed.stderr
        files = [str(engine.certificates[name]) for name in ("ca", "cert", "key")]
        paid = subprocess.run(
            ["node", "shop.js", engine.address, *files],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=TEST_S_MAX,
            check=False,
        )
        assert paid.stdout == "ACCOUNT_CREATED\n", paid.stderr
