"""Makes small test clusters behave like loaded ones (`engine.pacing.turns`)."""

from unittest import mock

from engine import short_path


def force_load(seed):
    """Return a context in which all servers of this process are loaded: always for an odd seed, or else at random."""
    return mock.patch.object(
        short_path, "forces_load", short_path.ALWAYS if seed % 2 else short_path.RandomSwitch(seed)
    )


def run_loaded(run, scenario, seed):
    """Yield the histories of a checker's `run` under `force_load`."""
    with force_load(seed):
        yield from run(scenario, seed)
