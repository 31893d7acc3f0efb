"""Makes routers use rounds even for a single transaction, because most of the checker's requests have only one."""

from unittest import mock


def run_with_arrays(run, scenario, seed):
    """Do the work of a mode's `run` while drivers get only the transactions that rounds cannot finish."""
    with mock.patch("tests.simulation.groups.scenario.FEW_TRANSACTIONS_MAX", 0):
        yield from run(scenario, seed)
