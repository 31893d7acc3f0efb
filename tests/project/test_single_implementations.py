"""Tests that handwritten protobuf code and checks of a peer's release stay in their packages."""

import re
from functools import cache
from typing import Final, NamedTuple

import pytest

from tests.support.paths import ROOT

SERVERS: Final = ("engine/", "router/")
PRODUCT: Final = (
    *SERVERS,
    "client/postingengine/",
    "operations/",
    "apps/",
    "cli/",
    "bench/harness/",
    "bench/commands/",
)
WIRE: Final = ("engine/rpc/wire/", "client/postingengine/wire.py", "client/postingengine/common/wire.py")
GATE: Final = "engine/upgrade_gate/"
OTHER_VARINTS: Final = ("bench/harness/histograms.py",)
"""HdrHistogram has varints too."""
LEVEL: Final = r"(LEVEL_\d+|(FORMAT|CLOCKS|VOTERS|ADDRESSES)_LEVEL|format_level)\b"


class Rule(NamedTuple):
    """A pattern that the sources in `scope` may contain only in `homes`, with a line that would break the rule."""

    pattern: str
    scope: tuple[str, ...]
    homes: tuple[str, ...]
    example: str


RULES: Final = {
    "wire primitives": Rule(r"wire(\.| import )fields", PRODUCT, WIRE, "from engine.rpc.wire.fields import x"),
    "field numbers": Rule(r"_FIELD_NUMBER\b", PRODUCT, WIRE, "StepRequest.ROWS_FIELD_NUMBER"),
    "literal tags": Rule(r'b"\\x(0[8a]|[1-7][028a])', PRODUCT, WIRE, r'b"\x18\x01"'),
    "numeric tags": Rule(r"_TAG: Final = 0x", PRODUCT, WIRE, "_BATCH_TAG: Final = 0x12"),
    "varint calls": Rule(r"varint\(", PRODUCT, (*WIRE, *OTHER_VARINTS), "wire.varint(size)"),
    "varint loops": Rule(r"& 0x7F\b", PRODUCT, (*WIRE, *OTHER_VARINTS), "size & 0x7F | 0x80"),
    "level on the left": Rule(LEVEL + " [<>]", SERVERS, (GATE,), "response.format_level >= 8"),
    "level on the right": Rule(r" [<>=!]=? (?<! = )[\w.]*" + LEVEL, SERVERS, (GATE,), "level < LEVEL_9"),
    "reports of releases": Rule(
        r"\.read_peer_levels\b", SERVERS, (GATE, "engine/replication/"), "log.read_peer_levels()"
    ),
    "private gates": Rule(r"def _?(supports_|require_upgraded)", SERVERS, (GATE,), "def supports_clocks(peer):"),
}


@cache
def read_sources() -> dict[str, str]:
    paths = (path for package in PRODUCT for path in (ROOT / package).rglob("*.py") if "_pb2" not in path.name)
    return {path.relative_to(ROOT).as_posix(): path.read_text() for path in paths}


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_mechanism_stays_in_its_package(rule: Rule) -> None:
    assert re.search(rule.pattern, rule.example)
    violations = [
        f"{name}: {match[0]}"
        for name, source in read_sources().items()
        if name.startswith(rule.scope) and not name.startswith(rule.homes)
        for match in re.finditer(rule.pattern, source)
    ]
    assert not violations, f"move this code to {rule.homes[0]}: {violations}"
