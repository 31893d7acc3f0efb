"""Tests that the Go and Java packages are complete, current and documented."""

import json
import re
from pathlib import Path

import pytest

from tests.support.clients.builds import (
    GO_CLIENT,
    GO_PACKAGES,
    JAVA_CLIENT,
    JAVA_PACKAGES,
    build_go,
    java_command,
    require_packages,
    run_go,
    run_tool,
)
from tests.support.paths import ROOT


@pytest.mark.parametrize(
    ("client", "example"),
    [(GO_CLIENT, "examples/checkout/main.go"), (JAVA_CLIENT, "examples/Checkout.java")],
    ids=["go", "java"],
)
def test_the_readme_shows_the_checkout_example_which_has_fewer_than_30_lines(client: Path, example: str) -> None:
    source = (client / example).read_text()
    assert source in (client / "README.md").read_text()
    assert len(source.splitlines()) < 30


def test_debian_package_list_includes_the_go_and_java_build_dependencies() -> None:
    listed = {line.split()[0] for line in (ROOT / "requirements/debian.txt").read_text().splitlines()}
    assert {*GO_PACKAGES, *JAVA_PACKAGES} <= listed


def test_go_mod_requires_exactly_the_modules_that_the_code_imports() -> None:
    require_packages(GO_PACKAGES)
    module = json.loads(run_tool(["/usr/bin/go", "mod", "edit", "-json"], GO_CLIENT, {"GO111MODULE": "on"}))
    required = {requirement["Path"] for requirement in module["Require"] if not requirement.get("Indirect")}
    sources = "".join(path.read_text() for path in GO_CLIENT.rglob("*.go"))
    imported = set(re.findall(r'^\t(?:\w+ )?"(\w+\.[\w.]+/.*)"$', sources, re.MULTILINE))
    providers = {next((name for name in required if f"{path}/".startswith(f"{name}/")), path) for path in imported}
    assert providers == required


def test_go_sum_has_both_checksums_of_every_required_module() -> None:
    required = re.findall(r"^\t(\S+ v\S+)", (GO_CLIENT / "go.mod").read_text(), re.MULTILINE)
    summed = re.findall(r"^(.+) h1:\S{43}=$", (GO_CLIENT / "go.sum").read_text(), re.MULTILINE)
    assert required
    assert {module + suffix for module in required for suffix in ("", "/go.mod")} <= set(summed)


@pytest.mark.long
def test_the_go_unit_tests_pass() -> None:
    output = run_go(build_go(), "test", "-vet=off", "-v", "postingengine")
    assert "--- PASS" in output


@pytest.mark.long
def test_the_checks_of_java_fakes_interceptors_and_futures_pass() -> None:
    assert run_tool(java_command("ClientChecks"), ROOT, {}) == "passed\n"


def test_the_go_code_is_formatted() -> None:
    require_packages(GO_PACKAGES)
    sources = [str(path) for path in GO_CLIENT.rglob("*.go") if not path.name.endswith(".pb.go")]
    assert run_tool(["/usr/bin/gofmt", "-l", *sources], ROOT, {}) == ""
