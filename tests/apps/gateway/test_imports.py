"""Tests that the gateway uses only the client's public interface. Import contracts cannot check individual names.

The exceptions are the spelling of values and the messages of payments, so that HTTP and gRPC accept the same texts.
"""

import ast
import re
from pathlib import Path

import postingengine
from apps import gateway

SHARED_MODULES = ("postingengine.common.spelling", "postingengine.v1.payment_pb2")


def find_private_uses(source: str) -> list[str]:
    uses = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            uses += [alias.name for alias in node.names if alias.name.startswith("postingengine")]
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("postingengine"):
            if node.module in SHARED_MODULES:
                continue
            public_names = postingengine.__all__ if node.module == "postingengine" else []
            names = [f"{node.module}.{alias.name}" for alias in node.names if alias.name not in public_names]
            uses += [name for name in names if name not in SHARED_MODULES]
        elif isinstance(node, ast.ClassDef):
            uses += [node.name for base in node.bases if ast.unparse(base) in ("AsyncClient", "Client")]
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "super()"):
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
        "from postingengine.common.ids import NO_ID",
        "class Paging(AsyncClient): ...",
        "self.client._deadline_s(None)",
    ):
        assert find_private_uses(source), source
