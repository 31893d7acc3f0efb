"""A pytest plugin that marks the tests that protect money, and names those that fail.

`.ci/run` runs every test with the marker `money`, including the long ones, and never retries such a test. A test gets
the marker from the tables below, or from `@pytest.mark.money`. `@pytest.mark.full_run` exempts a long test from the
tables, so that only `.ci/run --full` runs it.

An entry of a table is a folder with a final slash, or a file. It matches at any depth below `tests`, so that it
survives a move of its parent folders. `tests/project/test_pytest_plugins.py` fails if an entry matches no test file.
"""

QUICK_AND_LONG_TESTS = (
    # The checkers.
    "checker/",
    "equality/",
    "model/",
    "property/",
    "simulation/",
    # Replication, checkpoints and restores, without processes.
    "archive/",
    "replication/",
    "test_checkpoint.py",
    # Power failures, and processes that are killed.
    "test_crashpoints.py",
    "test_kill_leader.py",
    "test_kill_one_replica.py",
    "test_log_recorded_writes.py",
    "test_node_crash_images.py",
    "test_step_crash_images.py",
    # Features on real processes.
    "chaos/test_backup.py",
    "chaos/test_chaos_command.py",
    "chaos/test_split_accounts.py",
    "chaos/test_unique_ids.py",
    "test_client_node_killed.py",
    "test_events_followed.py",
    "test_group_added.py",
    # The data of earlier releases, and the rolling upgrade.
    "test_first_release.py",
    "test_previous_release.py",
)
"""The paths whose tests all protect money."""

QUICK_TESTS = (
    "backups/",
    "cli/ledger/",
    "client/",
    "engine/",
    "gateway/",
    "golden/",
    "history_import/",
    "jobs/",
    "matching/",
    "relay/",
    "release/",
    "router/",
)
"""The paths whose quick tests protect money. Only `.ci/run --full` runs their long tests."""


def is_below(node_id, entry):
    """Return whether a test's file is the file that an entry names, or lies in the folder that it names."""
    return f"/{entry}" in node_id.partition("::")[0]


def protects_money(node_id, is_long):
    entries = QUICK_AND_LONG_TESTS if is_long else QUICK_AND_LONG_TESTS + QUICK_TESTS
    return any(is_below(node_id, entry) for entry in entries)


def add_money_markers(items):
    """Mark the tests of the tables. The tests must already have their `long` markers."""
    for item in items:
        is_long, is_exempt = (item.get_closest_marker(name) is not None for name in ("long", "full_run"))
        if protects_money(item.nodeid, is_long) and not (is_long and is_exempt):
            item.add_marker("money")


def pytest_terminal_summary(terminalreporter):
    """Print a line that starts with MONEY for each failure that `.ci/run` must not retry."""
    for report in (*terminalreporter.stats.get("failed", ()), *terminalreporter.stats.get("error", ())):
        markers = getattr(report, "keywords", {})
        # The report of a crashed worker has no markers, so the tables are consulted again.
        if "money" in markers or protects_money(report.nodeid, is_long="long" in markers):
            terminalreporter.write_line(f"MONEY test failed: {report.nodeid}")
