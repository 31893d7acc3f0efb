"""Tests that the Go, Java and TypeScript clients still offer the public surface of the releases from 0.2.1 on.

`test_released_api.py` does the same for the Python client.
"""

from pathlib import Path
from typing import Final

import pytest

from tests.support.clients.surfaces import find_go_breaks, find_java_breaks, find_typescript_breaks
from tests.support.clients.typescript_client import build_client

pytestmark = pytest.mark.long

RELEASES: Final = ("de45fffd", "e1690eda", "66cfdb39")
GO_DIFFERENCES: Final = {
    # Programs of e1690eda rely on these additions. `Money` has always promoted `MarshalText`, so a struct that embeds
    # it was never written with its own fields. No encoder looks for the other two methods.
    "de45fffd": {
        *("promotes Money.UnmarshalText", "promotes Client.WithConsistency", "promotes Iterator.NextPage"),
        "lost literal AccountHistoryQuery",
    },
    # These methods broke every struct that embeds a transfer. `UnmarshalTransfer` replaces them.
    "e1690eda": {"lost method *Transfer.UnmarshalJSON", "lost method *StoredTransfer.UnmarshalJSON"},
    "66cfdb39": set(),
}
"""The points on which two releases contradict each other, so that only one can be kept."""


@pytest.mark.parametrize("commit", RELEASES)
def test_the_go_client_keeps_its_surface_and_promotes_no_new_method(commit: str, tmp_path: Path) -> None:
    assert find_go_breaks(commit, tmp_path) == GO_DIFFERENCES[commit]


@pytest.mark.parametrize("commit", RELEASES)
def test_the_java_client_keeps_its_declarations_and_record_components(commit: str, tmp_path: Path) -> None:
    assert find_java_breaks(commit, tmp_path) == set()


def test_the_typescript_client_accepts_and_returns_the_released_types(tmp_path: Path) -> None:
    assert find_typescript_breaks(RELEASES, build_client(tmp_path)) == {}
