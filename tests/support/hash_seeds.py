"""A pytest plugin that fixes the hash seeds, which the product draws at random.

A cluster's seed decides which group holds an account, and an id index's seed decides which part holds an id. With
random seeds, a test that depends on either would fail only in some runs.
"""

import os
import random
import secrets
from collections.abc import Iterator
from typing import Final

import pytest

from operations.common.cluster_file import HASH_SEED_VARIABLE

CLUSTER_HASH_SEED: Final = 77

_random = random.Random()
os.register_at_fork(after_in_child=_random.seed)  # Two forked processes must not give their logs the same salts.


def pytest_configure() -> None:
    """Give the seed to every cluster that this process or its child processes create."""
    os.environ[HASH_SEED_VARIABLE] = str(CLUSTER_HASH_SEED)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Iterator[None]:
    """Replace the source of the seeds that stores and logs draw in this process. Keys and tokens stay random."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secrets, "randbits", _random.getrandbits)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest) -> None:
    """Seed each fixture by its name and scope, so that its seeds do not depend on the first test that needs it."""
    _random.seed(f"{request.node.nodeid} {fixturedef.argname}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Seed each test by its id, so that it draws the same seeds when it runs alone."""
    _random.seed(item.nodeid)
