"""Makes routers form an array even from a single transaction, because most of the checker's requests have only one."""

from unittest import mock


def run_with_arrays(run, scenario, seed):
    """Do the work of a mode's `run` while drivers get only the transactions that an array cannot finish."""
    with mock.patch("tests.simulation.groups.scenario.ARRAY_TRANSACTIONS_MIN", 1):
        yield from run(scenario, seed)
