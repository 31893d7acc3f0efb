"""Tests that the release's Go module and Java jar make a payment outside the checkout.

`tests/chaos/test_typescript_client.py` does the same for the npm package.
"""

import shutil
from pathlib import Path
from zipfile import ZipFile

import pytest

from deploy.release import CLIENT, VERSION, Release, build_go_client, build_java_client, copy_source
from postingengine import Account, id_of_name
from postingengine.testing import Engine
from tests.support.clients.builds import (
    GO_PACKAGES,
    JAVA_CLIENT,
    JAVA_PACKAGES,
    JVM_OPTIONS,
    class_path,
    require_packages,
    run_go,
    run_tool,
)

pytestmark = pytest.mark.long

GO_MODULE = "git.example/payments/ledger"


@pytest.fixture
def release(tmp_path: Path) -> Release:
    (tmp_path / "dist").mkdir()
    return Release(copy_source(tmp_path / "source"), tmp_path / "dist", GO_MODULE, is_offline=True)


def run_checkout(command: list[str], language: str, folder: Path) -> int:
    """Run a client's checkout example on a new engine, and return the shop's balance in cents."""
    alice, shop = id_of_name(f"{language}-alice"), id_of_name(f"{language}-shop")
    with Engine() as engine:
        client = engine.client()
        client.create_accounts([Account(alice, "EUR"), Account(shop, "EUR")]).results()
        run_tool([*command, engine.address], folder, {})
        return client.balance(shop).posted


def test_go_module_pays_under_its_published_path(release: Release, tmp_path: Path) -> None:
    require_packages(GO_PACKAGES)
    build_go_client(release)
    sources = tmp_path / "service/src"
    with ZipFile(release.output / f"{CLIENT}-go-{VERSION}.zip") as package:
        package.extractall(sources)
    (sources / f"{GO_MODULE}@v{VERSION}").rename(sources / GO_MODULE)
    run_go(sources.parent, "build", "-o", str(tmp_path / "checkout"), f"{GO_MODULE}/examples/checkout")
    assert run_checkout([str(tmp_path / "checkout")], "go", tmp_path) == 2490


def test_java_jar_pays(release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_packages(JAVA_PACKAGES)
    monkeypatch.setenv("MAVEN_OPTS", " ".join(JVM_OPTIONS))
    build_java_client(release)
    shutil.copy(JAVA_CLIENT / "examples/Checkout.java", tmp_path)
    command = ["java", *JVM_OPTIONS, "-cp", class_path(release.output / f"{CLIENT}-{VERSION}.jar"), "Checkout.java"]
    assert run_checkout(command, "java", tmp_path) == 2490
