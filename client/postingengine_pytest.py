"""The pytest fixtures `posting_engine` and `clean_posting_engine`, which run a real engine in a temporary folder."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from postingengine.testing import Engine


@pytest.fixture(scope="session")
def posting_engine(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    """A running engine that all tests of a session share. Get a client with `posting_engine.client()`.

    The ledger keeps what earlier tests posted, so create accounts and payments with `new_id()`. A test that needs an
    empty ledger should use `clean_posting_engine`.
    """
    with _running(request) as engine:
        yield engine


@pytest.fixture
def clean_posting_engine(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    """A running engine with an empty ledger, for a single test. It takes a few seconds to start."""
    with _running(request) as engine:
        yield engine


@contextmanager
def _running(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    # Imported late, because every pytest run loads this module and few runs need gRPC.
    from postingengine.testing import Engine  # noqa: PLC0415

    engine = Engine()
    capture = request.config.pluginmanager.getplugin("capturemanager")
    # The first start on a machine may compile for minutes, so show its progress.
    with capture.global_and_fixture_disabled() if capture else nullcontext():
        engine.start()
    try:
        yield engine
    finally:
        engine.stop()
