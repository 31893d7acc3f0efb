"""Tests that the gateway uses only the client's public interface. Import contracts cannot check individual names.

The only exception is the module that spells ids, amounts and times, so that HTTP and gRPC accept the same texts.
"""

import ast
import re
from pathlib import Path

import postingengine
from apps import gateway

SHARED_MODULES = ("spelling",)


def find_private_uses(source: str) -> list[str]:
    uses = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            uses += [alias.name for alias in node.names if alias.name.startswith("postingengine")]
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("postingengine"):
            if node.module.removeprefix("postingengine.") in SHARED_MODULES:
                continue
            public_names = (*postingengine.__all__, *SHARED_MODULES) if node.module == "postingengine" else []
            uses += [f"{node.module}.{alias.name}" for alias in node.names if alias.name not in public_names]
        elif isinstance(node, ast.ClassDef):
            uses += [node.name for base in node.bases if ast.unparse(base) in ("AsyncClient", "Client")]
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            uses += re.findall(r"^_(?!_|fields$).*", node.attr)  # `_fields` is public on a named tuple.
    return uses


def test_the_gateway_uses_only_public_names_of_the_client() -> None:
    paths = Path(gateway.__file__).parent.rglob("*.py")
    uses = {path: find_private_uses(path.read_text()) for path in paths if path.name != "command.py"}
    assert uses
    assert not {path: names for path, names in uses.items() if names}


def test_gateway_import_lint_detects_each_way_of_using_private_client_names() -> None:
    for source in (
        "import postingengine.wire",
        "from postingengine import wire",
        "from postingengine.ids import NO_ID",
        "class Paging(AsyncClient): ...",
        "self.client._deadline_s(None)",
    ):
        assert find_private_uses(source), source
