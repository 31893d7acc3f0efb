"""The page on the HTTP API agrees with the gateway."""

import re
from itertools import combinations
from typing import Final

from apps.gateway.application import OPERATIONS
from apps.gateway.openapi import build_document
from apps.gateway.problem_codes import PROBLEM_CODES
from apps.gateway.reference_page import render_reference_page
from engine.access.callers import STREAM_RECHECK_INTERVAL_S
from operations.options.common import DEADLINE_S_DEFAULT
from router.tokens import CLOCK_SKEW_S
from tests.support.paths import ROOT

PAGE: Final = (ROOT / "docs/http.md").read_text()
DETAILS: Final = (ROOT / "docs/reference/http.md").read_text()
REFERENCE: Final = render_reference_page(build_document(OPERATIONS, needs_tokens=False))


def test_every_code_that_the_gateway_reports_is_documented() -> None:
    paths = [*(ROOT / "apps/gateway").rglob("*.py"), ROOT / "client/postingengine/common/spelling.py"]
    source = "".join(path.read_text() for path in paths)
    with_status = set(re.findall(r'\(\s*([45]\d\d),\s+"([A-Z_]+)"', source))
    of_fields = {("400", name) for name in re.findall(r'(?:_field|Field)\(.*"([A-Z]+_[A-Z_]+)"\)', source)}
    assert {("413", "BODY_TOO_LARGE"), ("400", "AMOUNT_INEXACT")} <= with_status | of_fields
    assert with_status | of_fields <= {(str(code.status), name) for name, code in PROBLEM_CODES.items()}
    for name, (status, meaning) in PROBLEM_CODES.items():
        assert f"| `{name}` | {status} | {meaning} |" in DETAILS
        assert name in REFERENCE


def test_documented_gateway_timeouts_match_the_constants_in_the_code() -> None:
    text = " ".join(DETAILS.split())
    assert f"(`--deadline`) | {DEADLINE_S_DEFAULT:g} s |" in text
    assert f"accepts a token for {CLOCK_SKEW_S:g} s after" in text
    assert f"every {STREAM_RECHECK_INTERVAL_S:g} s" in text
    assert f"up to {CLOCK_SKEW_S + STREAM_RECHECK_INTERVAL_S:g} s after `exp`" in text


def test_introductory_examples_use_distinct_ids_so_they_can_run_on_one_cluster() -> None:
    texts = {page: (ROOT / page).read_text() for page in ("README.md", "client/go/README.md", "client/java/README.md")}
    code_blocks = {page: "".join(text.split("```")[1::2]) for page, text in (texts | {"docs/http.md": PAGE}).items()}
    code_blocks["/docs"] = "".join(re.findall(r"<pre.*?</pre>", REFERENCE, re.DOTALL))
    names = {
        page: set(re.findall(r'(?:name:|\bid\("|ofName\("|id_of_name\(")([\w:-]+)', code))
        for page, code in code_blocks.items()
    }
    assert all(names.values())
    for first, second in combinations(names, 2):
        assert not names[first] & names[second], (first, second)
