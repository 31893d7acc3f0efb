"""The example responses in the gateway's reference are those of a real gateway.

After a change to an example or a response, run this test with `RECORD_RESPONSES=1` to write the responses again.
"""

import json
import os
import re
import shlex
import shutil
from datetime import UTC, datetime
from html import escape
from itertools import dropwhile, islice, takewhile
from pathlib import Path
from typing import Final

import httpx
import pytest

from apps.gateway.application import OPERATIONS
from apps.gateway.openapi import Json, build_document
from apps.gateway.reference_page import RESPONSES_FILE, build_example_request, render_reference_page
from tests.support.manual.example_cluster import COMMAND_S_MAX, ExampleCluster
from tests.support.manual.shell import run_line
from tests.support.paths import ROOT

RESPONSES_PATH: Final = ROOT / "apps/gateway" / RESPONSES_FILE
DOCUMENT: Final = build_document(OPERATIONS, needs_tokens=False)
REQUESTS: Final = {
    operation["operationId"]: (build_example_request(path, operation), next(iter(operation["responses"])))
    for path, methods in DOCUMENT["paths"].items()
    for operation in methods.values()
}
"""The curl command of each operation, and its documented status."""
OPERATIONS_BY_TIME: Final = {
    datetime(2026, 1, 30, 9, tzinfo=UTC): (
        *("list_ledgers", "create_account", "list_accounts", "create_accounts"),
        *(
            "create_transfer",
            "list_transfers",
            "get_chain",
            "get_statement",
            "list_statement_lines",
            "list_payments",
            "get_account",
        ),
        *("reverse_transfer", "stream_events", "annotate_transfer", "get_transfer", "get_transfer_history"),
        *("dry_run_refund_chain", "refund_chain", "redact_transfer"),
        *("create_hold", "list_holds", "dry_run_adjust_hold", "adjust_hold", "commit_hold", "get_hold", "release_hold"),
        *("create_chain", "create_batch", "dry_run_create_split", "create_split"),
        *("dry_run_create_payment", "create_payment", "dry_run_commit_payment", "commit_payment", "get_payment"),
        *("dry_run_refund_payment", "refund_payment", "dry_run_adjust_payment", "adjust_payment"),
        *("dry_run_release_payment", "release_payment", "dry_run_create_allocation"),
        *("create_allocation", "get_totals", "update_account", "get_account_history"),
    ),
    datetime(2026, 2, 1, 9, tzinfo=UTC): (
        "get_past_balance",
        "close_day",
        "list_days",
        "get_day_report",
        "set_chart",
        "lock_period",
        "unlock_period",
        "get_book_settings",
    ),
}
"""The order in which the examples succeed. Lists come early, so that their responses are short."""
STREAM_LINES_MAX: Final = 20
VARYING_TEXT: Final = re.compile(
    r'(T09:|T10:|127\.0\.0\.1:|"(?:cursor|event_id|log_index|state_hash)": ?"?|\nid: )[0-9a-f:.]+'
)
"""Matches the minutes and seconds of bookings and expiries, callers' ports, positions in the log, and state hashes."""


def send(request: str, status: str, cluster: ExampleCluster) -> Json:
    """Run a curl command, check its status and return its response."""
    environment = cluster.environment | {"URL": f"http://127.0.0.1:{cluster.http_port}"}
    process = run_line(f"{request} -s -w '%{{http_code}}'", cluster.working_directory, environment, COMMAND_S_MAX)
    assert process.stdout.endswith(status), f"{request}\n{process.stdout}"
    return json.loads(process.stdout.removesuffix(status))


def read_first_event(request: str, status: str, cluster: ExampleCluster) -> str:
    """Return the first message with data from the endless stream that a curl command requests."""
    url = shlex.split(request)[1].replace("$URL", f"http://127.0.0.1:{cluster.http_port}")
    with httpx.stream("GET", url, timeout=COMMAND_S_MAX, trust_env=False) as response:
        assert response.status_code == int(status)
        lines = dropwhile(lambda line: not line.startswith("data:"), islice(response.iter_lines(), STREAM_LINES_MAX))
        return "\n".join(takewhile(bool, lines))


def mask(response: Json | str) -> str:
    return VARYING_TEXT.sub(r"\1...", response if isinstance(response, str) else json.dumps(response, indent=2))


def test_reference_page_shows_a_response_for_each_request() -> None:
    page, responses = render_reference_page(DOCUMENT), json.loads(RESPONSES_PATH.read_text())
    assert responses.keys() == REQUESTS.keys()
    for name, response in responses.items():
        section = page.partition(f'<section id="{name}">')[2].partition("</section>")[0]
        assert escape(response if isinstance(response, str) else json.dumps(response, indent=2)) in section


@pytest.mark.long
def test_example_requests_get_the_documented_responses(tmp_path: Path) -> None:
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed: `make debian` installs it")
    cluster, responses = ExampleCluster(tmp_path, groups=1), {}
    cluster.serves_http = True
    try:
        for now, names in OPERATIONS_BY_TIME.items():
            cluster.restart_at(now)
            for name in names:
                if (
                    name == "dry_run_adjust_payment"
                ):  # The commit has ended the first payment, so the next examples have their own.
                    request, status = REQUESTS["create_payment"]
                    send(request.replace("name:sale-5", "name:sale-6"), status, cluster)
                responses[name] = (read_first_event if name == "stream_events" else send)(*REQUESTS[name], cluster)
    finally:
        cluster.stop()
    # Proposals need a secure cluster, so `tests/apps/gateway/test_proposals.py` records and checks their responses.
    responses |= {name: body for name, body in json.loads(RESPONSES_PATH.read_text()).items() if "proposal" in name}
    if os.environ.get("RECORD_RESPONSES"):
        RESPONSES_PATH.write_text(json.dumps(responses, indent=2) + "\n")
    documented = json.loads(RESPONSES_PATH.read_text())
    assert responses.keys() == REQUESTS.keys()
    for name, response in responses.items():
        assert mask(response) == mask(documented[name]), name
