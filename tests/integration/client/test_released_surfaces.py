"""Tests that the Go, Java and TypeScript clients still offer the public surface of release 0.5.0.

`test_released_api.py` does the same for the Python client.
"""

from pathlib import Path
from typing import Final

import pytest

from tests.support.clients.surfaces import find_go_breaks, find_java_breaks, find_typescript_breaks
from tests.support.clients.typescript_client import build_client

pytestmark = pytest.mark.long

RELEASE: Final = "f18ea56e"


def test_the_go_client_keeps_its_surface_and_promotes_no_new_method(tmp_path: Path) -> None:
    assert find_go_breaks(RELEASE, tmp_path) == set()


def test_the_java_client_keeps_its_declarations_and_record_components(tmp_path: Path) -> None:
    assert find_java_breaks(RELEASE, tmp_path) == set()


def test_the_typescript_client_accepts_and_returns_the_released_types(tmp_path: Path) -> None:
    assert find_typescript_breaks((RELEASE,), build_client(tmp_path)) == {}
