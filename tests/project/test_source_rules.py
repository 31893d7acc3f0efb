"""Tests the coding rules that can be checked automatically for every source file."""

import ast
import gc
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

PACKAGES: Final = ("engine", "router", "operations", "cli", "apps", "chaos", "client/postingengine", "bench")
GENERATED: Final = ("client/postingengine/v1", "engine/peer/v1")
FUNCTION_STATEMENTS_MAX: Final = 53
"""Statements are counted instead of lines, so that comments and descriptive names cost nothing."""
DURATION_WORDS: Final = {"TIMEOUT", "DEADLINE", "PAUSE", "AGE", "INTERVAL", "OFF"}
UNITS: Final = {"S", "MS", "US", "NS", "DAYS", "FRACTION", "FACTOR", "MULTIPLIER", "DIVISOR", "DOUBLINGS"}
TEXT_SUFFIXES: Final = {".py", ".pyi", ".md", ".toml", ".yml", ".yaml", ".txt", ".in", ".proto", ""}
PUBLIC_SUFFIX: Final = re.compile(r"\.(com|org|net|io|dev|cloud|corp|lan)\b", re.I)
# A name with dots that ends in a public suffix, or any address with a scheme. RFC 2606 reserves the `example` names.
HOST_NAME: Final = re.compile(rf"https?://|\b[a-z0-9-]+(\.[a-z0-9-]+)*{PUBLIC_SUFFIX.pattern}", re.I)
NO_HOSTS: Final = re.compile(
    r"xmlns:oor=\"http://openoffice\.org/2001/registry|\borg\.openoffice\.|"
    r"(topology|statefulset)?\.?kubernetes\.io/(zone|hostname|pod-name)|\b(one|line|row|payment)\.net\b"
    r"|pod-security\.kubernetes\.io/|networking\.k8s\.io/v1|http://schemas\.openid\.net/event/backchannel-logout"
    r"|https?://([^\s/\"']*@)?([\w.-]+\.example\b|127\.0\.0\.1\b|[{*])"
)
"""Text that names no host to contact: identifiers of standards, a net amount, and reserved, local or omitted hosts."""
MACHINE_PATH: Final = re.compile(r"(?<![\w.])/(root|home|work|Users)/")


def sources() -> list[Path]:
    written = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    return [path for path in written if not any(folder in path.as_posix() for folder in GENERATED)]


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def functions(tree: ast.Module) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in list_statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def count_statements(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Count the statements in a function, without docstrings."""
    statements = list_statements(function)
    return sum(not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)) for node in statements)


def list_statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements inside a node at any depth, without visiting expressions."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, field, ()):
            if isinstance(child, ast.stmt):
                yield child
            yield from list_statements(child)


@cache
def trees() -> dict[str, ast.Module]:
    return {name_of(path): ast.parse(path.read_text()) for path in sources()}


@cache
def list_nodes(tree: ast.Module) -> list[ast.AST]:
    return list(ast.walk(tree))


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees():
    """Pause garbage collection until the trees are freed, because it would spend seconds on their millions of nodes."""
    gc.disable()
    yield
    trees.cache_clear()
    list_nodes.cache_clear()
    gc.enable()


def test_every_module_has_a_docstring() -> None:
    assert not [name for name, tree in trees().items() if not ast.get_docstring(tree)]


def test_no_source_function_exceeds_the_statement_limit() -> None:
    long = [
        f"{name}: {function.name} has {count_statements(function)} statements"
        for name, tree in trees().items()
        for function in functions(tree)
        if count_statements(function) > FUNCTION_STATEMENTS_MAX
    ]
    assert not long, "\n".join(long)


def test_production_code_has_no_assert_statements() -> None:
    # `assert` vanishes under `python -O`; `engine.exit_codes.require` does not.
    found = [
        place(name, node) for name, tree in trees().items() for node in list_nodes(tree) if type(node) is ast.Assert
    ]
    assert not found, "\n".join(found)


def test_constants_are_final_and_durations_name_their_unit() -> None:
    bare, unitless = [], []
    for name, tree in trees().items():
        for node in tree.body:
            if isinstance(node, ast.Assign) and is_number(node.value):
                constants = [one.id for one in node.targets if isinstance(one, ast.Name)]
                bare += [place(name, node) for one in constants if one.lstrip("_").isupper()]
            if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and is_number(node.value):
                words = set(node.target.id.upper().strip("_").split("_"))
                # A kernel's numbers are places in its arrays, not durations.
                if words & DURATION_WORDS and not words & UNITS and not is_kernel(name):
                    unitless.append(place(name, node))
    assert not bare, f"annotate constants with Final: {bare}"
    assert not unitless, f"name the unit last (_s, _ms, _ns): {unitless}"


def is_kernel(name: str) -> bool:
    return Path(name).parent.name == "kernel"


def place(name: str, node: ast.stmt | ast.expr) -> str:
    return f"{name}:{node.lineno}"


def is_number(node: ast.expr | None) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, int | float)


def takes_a_field_for_a_length(node: ast.AST) -> bool:
    """Whether `bytes` is asked of one item: of a number it makes that many zeros, of NumPy's numbers too."""
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Name) or len(node.args) != 1:
        return False
    given = node.args[0]
    one_item = isinstance(given, ast.Subscript) and not isinstance(given.slice, ast.Slice)
    return node.func.id in ("bytes", "bytearray") and one_item


def test_source_never_calls_bytes_on_an_indexed_field() -> None:
    found = [
        place(name, node)
        for name, tree in trees().items()
        for node in list_nodes(tree)
        if isinstance(node, ast.Call) and takes_a_field_for_a_length(node)
    ]
    assert not found, f"say `.tobytes()`, of a number `bytes()` makes that many zeros: {found}"


def test_bytes_lint_rule_flags_indexed_items_but_allows_slices_and_lengths() -> None:
    for wrong in ("bytes(row['amount_low'])", "bytes(one[field])", "bytearray(rows[0])"):
        assert takes_a_field_for_a_length(ast.parse(wrong, mode="eval").body), wrong
    for right in ("bytes(view[:16])", "bytes(16)", "bytes([rows[0]])", "bytes(updates[item].account)"):
        assert not takes_a_field_for_a_length(ast.parse(right, mode="eval").body), right


def tracked_texts() -> list[Path]:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=False)
    if listed.returncode:
        pytest.skip("not a git work tree")
    paths = (ROOT / name for name in listed.stdout.decode().split("\0") if name)
    return [path for path in paths if path.is_file() and path.suffix in TEXT_SUFFIXES and path.name != "LICENSE"]


def test_no_file_contains_a_host_name_or_machine_specific_path() -> None:
    found = [
        f"{name_of(path)}:{number}: {line.strip()[:100]}"
        for path in tracked_texts()
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if "/" in line or PUBLIC_SUFFIX.search(line)
        if (HOST_NAME.search(NO_HOSTS.sub("", line)) or MACHINE_PATH.search(line)) and path != Path(__file__)
    ]
    assert not found, "\n".join(found)


def test_no_test_utility_is_imported_from_a_test_file() -> None:
    importing = re.compile(r"^\s*from tests[\w.]*(\.test_\w+ import| import test_)", re.MULTILINE)
    assert not [name_of(path) for path in (ROOT / "tests").rglob("*.py") if importing.search(path.read_text())]


def find_import_cycle(trees_by_path: dict[str, ast.Module]) -> list[str]:
    """Return modules that import each other in a cycle, also inside functions or under TYPE_CHECKING, or []."""
    paths = {path: path.removeprefix("client/").removesuffix(".py").replace("/", ".") for path in trees_by_path}
    imports = {dotted_path.removesuffix(".__init__"): set[str]() for dotted_path in paths.values()}
    for path, tree in trees_by_path.items():
        imported = imports[paths[path].removesuffix(".__init__")]
        for node in list_nodes(tree):
            if isinstance(node, ast.Import):
                imported.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                parent = resolve_name("." * node.level + (node.module or ""), paths[path].rpartition(".")[0])
                names = (f"{parent}.{alias.name}" for alias in node.names)
                imported.update(name if name in imports else parent for name in names)
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


def test_no_modules_import_each_other_in_a_cycle() -> None:
    cycle = find_import_cycle(trees())
    assert not cycle, " imports ".join(cycle)


@pytest.mark.parametrize(
    "source", ["import app.a", "def f():\n from app import a", "if TYPE_CHECKING:\n from .a import A"]
)
def test_the_cycle_check_sees_every_form_of_import(source: str) -> None:
    modules = {"app/a.py": ast.parse("from app.b import B"), "app/b.py": ast.parse(source)}
    assert set(find_import_cycle(modules)) == {"app.a", "app.b"}
    assert not find_import_cycle(modules | {"app/a.py": ast.parse("import os")})
