"""The rules for every source file that a machine can check."""

import ast
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

ROOMS: Final = ("engine", "router", "cli", "apps", "chaos", "client/postingengine", "bench")
GENERATED: Final = ("client/postingengine/v1", "engine/peer/v1")
FUNCTION_LINES_MAX: Final = 65
COMPILED_FUNCTION_LINES_MAX: Final = 150
DURATION_WORDS: Final = {"TIMEOUT", "DEADLINE", "PAUSE", "AGE", "INTERVAL", "OFF"}
UNITS: Final = {"S", "MS", "US", "NS", "DAYS"}
TEXT_SUFFIXES: Final = {".py", ".pyi", ".md", ".toml", ".yml", ".yaml", ".txt", ".in", ".proto", ""}
# A name with dots that ends in a public suffix, or any address with a scheme. RFC 2606 reserves the `example` names.
HOST_NAME: Final = re.compile(r"https?://|\b[a-z0-9-]+(\.[a-z0-9-]+)*\.(com|org|net|io|dev|cloud|corp|lan)\b", re.I)
NO_HOSTS: Final = re.compile(r"(topology|statefulset)?\.?kubernetes\.io/(zone|hostname|pod-name)|\bone\.net\b")
"""Kubernetes's own labels, and what is left of a payment after its fee."""
MACHINE_PATH: Final = re.compile(r"(?<![\w.])/(root|home|work|Users)/")


def sources() -> list[Path]:
    written = (path for room in ROOMS for path in sorted((ROOT / room).rglob("*.py")))
    return [path for path in written if not any(folder in path.as_posix() for folder in GENERATED)]


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def functions(tree: ast.Module) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def code_lines(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Count the lines of the body, without its docstring."""
    body = function.body[1:] if ast.get_docstring(function) else function.body
    return (body[-1].end_lineno or 0) - body[0].lineno + 1 if body else 0


@cache
def trees() -> dict[str, ast.Module]:
    """Every source file, read once."""
    return {name_of(path): ast.parse(path.read_text()) for path in sources()}


def test_a_module_says_what_it_is_for() -> None:
    assert not [name for name, tree in trees().items() if not ast.get_docstring(tree)]


def test_a_function_fits_on_one_screen() -> None:
    # A call within a compiled loop costs what it saves, so kernels are allowed longer functions.
    long = [
        f"{name}: {one.name} has {code_lines(one)} lines"
        for name, tree in trees().items()
        for one in functions(tree)
        if code_lines(one) > (COMPILED_FUNCTION_LINES_MAX if is_kernel(name) else FUNCTION_LINES_MAX)
    ]
    assert not long, "\n".join(long)


def test_checks_survive_the_optimising_interpreter() -> None:
    # `assert` vanishes under `python -O`; `engine.exit_codes.require` does not.
    found = [place(name, node) for name, tree in trees().items() for node in ast.walk(tree) if type(node) is ast.Assert]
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


def test_the_bytes_of_a_field_are_asked_of_the_field() -> None:
    found = [
        place(name, node)
        for name, tree in trees().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and takes_a_field_for_a_length(node)
    ]
    assert not found, f"say `.tobytes()`, of a number `bytes()` makes that many zeros: {found}"


def test_the_rule_sees_one_item_and_lets_slices_and_lengths_pass() -> None:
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


def test_no_file_names_a_host_or_a_place_on_a_machine() -> None:
    found = [
        f"{name_of(path)}:{number}: {line.strip()[:100]}"
        for path in tracked_texts()
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if path != Path(__file__) and (HOST_NAME.search(NO_HOSTS.sub("", line)) or MACHINE_PATH.search(line))
    ]
    assert not found, "\n".join(found)
