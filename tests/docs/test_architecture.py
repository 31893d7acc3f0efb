"""docs/internals/invariants.md names each invariant, and for each a test that exists."""

import ast
import re
from typing import Final

from tests.support.paths import ROOT

PAGE: Final = (ROOT / "docs/internals/invariants.md").read_text()
ROW: Final = re.compile(r"^\| (I\d+) \| (.+) \| (.+) \|$", re.MULTILINE)
TEST: Final = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")
ASKS: Final = re.compile(r"client(?:_of)?(?:\([^()]*\))?\.(?:call|request)\(")
WHO_ASK: Final = {
    "router/admin/administration.py": "has replicas change",
    "router/annotations.py": "annotates transfers",
    "router/payments.py": "reads and appends to payment logs",
    "router/reading/fan_out.py": "reads",
    "router/cross_group/id_claims.py": "claims ids",
    "router/posting/local_posts.py": "posts",
    "router/posting/text_keys.py": "compares the texts of retries",
    "router/reading/reads.py": "changes accounts",
    "router/split/buckets.py": "creates buckets",
    "router/split/maintenance.py": "reports hot accounts",
    "router/split/splitting.py": "merges buckets",
}
"""The files of the router that send to a group's client other than through `engine/commit_driver/steps.py`."""


def test_architecture_invariants_are_numbered_without_gaps() -> None:
    assert [row[0] for row in ROW.findall(PAGE)] == [f"I{number}" for number in range(1, 16)]


def test_each_invariant_names_tests_that_exist() -> None:
    named: list[tuple[str, str]] = []
    for invariant, _, tests in ROW.findall(PAGE):
        found = TEST.findall(tests)
        assert found, invariant
        named += found
    for path, name in named:
        tree = ast.parse((ROOT / path).read_text())
        assert name in {one.name for one in ast.walk(tree) if hasattr(one, "name")}, f"{path}::{name}"


def is_quick(path: str, name: str) -> bool:
    """Return whether neither a test function nor its module is marked `long`."""
    source = (ROOT / path).read_text()
    (function,) = (node for node in ast.parse(source).body if getattr(node, "name", None) == name)
    is_module_long = re.search(r"^pytestmark = .*mark\.long", source, re.MULTILINE)
    return not is_module_long and "pytest.mark.long" not in map(ast.unparse, function.decorator_list)


def test_each_architecture_invariant_has_a_test_in_the_quick_suite() -> None:
    for invariant, _, tests in ROW.findall(PAGE):
        assert any(is_quick(path, name) for path, name in TEST.findall(tests)), invariant


def test_relative_links_in_the_docs_point_to_existing_files() -> None:
    for page in (ROOT / "ARCHITECTURE.md", ROOT / "README.md", *(ROOT / "docs").rglob("*.md")):
        for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text()):
            assert (page.parent / target).exists(), f"{page.name}: {target}"


def test_only_allowlisted_router_modules_call_groups_directly() -> None:
    found = {str(one.relative_to(ROOT)) for one in (ROOT / "router").rglob("*.py") if ASKS.search(one.read_text())}
    assert found == WHO_ASK.keys(), "whoever reads asks by `router/reading/fan_out.py`"
