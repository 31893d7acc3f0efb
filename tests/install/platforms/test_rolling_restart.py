"""Tests that the servers and all clients follow servers that restart with new addresses."""

from pathlib import Path

import pytest

from tests.install.platforms.rolling_restart import format_results, measure

pytestmark = [pytest.mark.long, pytest.mark.exclusive]


def test_no_request_fails_while_every_server_restarts_with_a_new_address(tmp_path: Path) -> None:
    results = measure(tmp_path)
    print(format_results(results))
    for client, kinds in results["clients"].items():
        for kind, caller in kinds.items():
            assert caller["errors"] == [], (client, kind)
        for kind in ("post in a group", "post between groups"):
            assert kinds[kind]["credited"] == len(kinds[kind]["transfer_ids"]) > 0, (client, kind)
        events = kinds["stream"]["transfer_ids"]
        assert events, client
        assert events == kinds["post in a group"]["transfer_ids"][: len(events)], client
