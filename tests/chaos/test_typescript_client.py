"""Builds the TypeScript client, and runs it against a live cluster in each way that Node.js services load it."""

import shutil
from pathlib import Path

import pytest

from postingengine.testing import Engine
from tests.support.clients.typescript_client import INSTALL_OPTIONS, build_client, install_locked_packages, run

pytestmark = pytest.mark.long

SHOP = """
import { newId, PostingClient } from "posting-engine-client";

const [address, ca, cert, key] = process.argv.slice(2);
const client = new PostingClient(address, { ca, cert, key });
console.log((await client.createAccount({ id: newId(), ledger: 1 })).outcome);
client.close();
"""
REQUIRE_BANNER = '--banner:js=import{createRequire}from"node:module";const require=createRequire(import.meta.url);'
"""An ES module bundle needs `require`, because grpc-js loads Node's own modules with it."""


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_client(tmp_path_factory.mktemp("typescript"))


@pytest.fixture(scope="module")
def consumer(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project with esbuild, jest and the packed client installed."""
    project = shutil.copytree(package / "test/consumer", tmp_path_factory.mktemp("consumer") / "project")
    install_locked_packages(project)
    archive = run(package, "npm", "pack", "--silent", "--pack-destination", str(project)).strip()
    run(project, "npm", "install", *INSTALL_OPTIONS, f"./{archive}")
    return project


def run_own_tests(package: Path, environment: dict[str, str]) -> None:
    run(package, "node", "--test", *map(str, package.glob("dist/test/*.test.js")), environment=environment)


def test_typescript_client_test_suite_passes_against_a_live_cluster(package: Path, posting_engine: Engine) -> None:
    run_own_tests(package, {"POSTING_ENGINE": posting_engine.address})


def test_typescript_client_installed_from_a_local_folder_connects_over_tls(package: Path, tmp_path: Path) -> None:
    with Engine(secure=True) as engine:
        files = {name: str(engine.certificates[name]) for name in ("ca", "cert", "key")}
        environment = {f"POSTING_ENGINE_{name.upper()}": path for name, path in files.items()}
        folder = Path(files["ca"]).parent
        (router_key,) = folder.glob("router*.key")
        environment["POSTING_ENGINE_ROUTER_KEY"] = str(router_key)
        environment["POSTING_ENGINE_ROUTER_CERT"] = str(router_key.with_suffix(".pem"))
        run_own_tests(package, {"POSTING_ENGINE": engine.address, **environment})
        (tmp_path / "package.json").write_text('{"name": "shop", "version": "1.0.0", "type": "module"}')
        (tmp_path / "shop.js").write_text(SHOP)
        # The project has its own copy of grpc-js, as most services do.
        run(tmp_path, "npm", "install", *INSTALL_OPTIONS, "@grpc/grpc-js", str(package))
        assert run(tmp_path, "node", "shop.js", engine.address, *files.values()) == "ACCOUNT_CREATED\n"


@pytest.mark.parametrize("program", ["require.js", "import.mjs"])
def test_typescript_client_loads_with_both_require_and_import(
    consumer: Path, posting_engine: Engine, program: str
) -> None:
    assert run(consumer, "node", program, environment={"POSTING_ENGINE": posting_engine.address}) == "paid\n"


@pytest.mark.parametrize(
    ("name", "options"), [("bundle.cjs", ["--minify"]), ("bundle.mjs", ["--format=esm", REQUIRE_BANNER])]
)
def test_bundled_typescript_client_runs_without_any_other_file(
    consumer: Path, posting_engine: Engine, tmp_path: Path, name: str, options: list[str]
) -> None:
    esbuild = str(consumer / "node_modules/.bin/esbuild")
    run(consumer, esbuild, "import.mjs", "--bundle", "--platform=node", f"--outfile={tmp_path / name}", *options)
    assert run(tmp_path, "node", name, environment={"POSTING_ENGINE": posting_engine.address}) == "paid\n"


def test_the_client_works_under_jest_with_es_modules(consumer: Path, posting_engine: Engine) -> None:
    environment = {"POSTING_ENGINE": posting_engine.address, "NODE_OPTIONS": "--experimental-vm-modules"}
    run(consumer, str(consumer / "node_modules/.bin/jest"), environment=environment)
