"""Tests that the Go, Java and TypeScript clients still offer the public surface of release 0.4.0.

`test_released_api.py` does the same for the Python client.
"""

from pathlib import Path
from typing import Final

import pytest

from tests.support.clients.surfaces import find_go_breaks, find_java_breaks, find_typescript_breaks
from tests.support.clients.typescript_client import build_client

pytestmark = pytest.mark.long

RELEASE: Final = "221b8354"
# The changelog gives an upgrade step for each of these changes.
GO_BREAKS: Final = {"lost type TransferFlags"}
JAVA_BREAKS: Final = {
    "lost ChartCode: 5 components",
    "lost FinancialStatements: 11 components",
    "lost FinancialStatements$Line: 6 components",
}
NEW_TYPESCRIPT_FLAGS: Final = ("UP_TO_AVAILABLE", "OR_PREVENT", "EXPECTS_TOTAL")


def test_the_go_client_keeps_its_surface_and_promotes_no_new_method(tmp_path: Path) -> None:
    assert find_go_breaks(RELEASE, tmp_path) == GO_BREAKS


def test_the_java_client_keeps_its_declarations_and_record_components(tmp_path: Path) -> None:
    assert find_java_breaks(RELEASE, tmp_path) == JAVA_BREAKS


def test_the_typescript_client_accepts_and_returns_the_released_types(tmp_path: Path) -> None:
    assert find_typescript_breaks((RELEASE,), build_client(tmp_path), NEW_TYPESCRIPT_FLAGS) == {}
