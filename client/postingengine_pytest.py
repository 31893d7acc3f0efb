"""The pytest fixtures `posting_engine` and `clean_posting_engine`, which run a real engine in a temporary folder.

The engine has one group, unless the option `--posting-engine-groups` or the setting `posting_engine_groups` chooses
another number. A test can choose its own numbers by parametrizing either fixture indirectly:

    @pytest.mark.parametrize("posting_engine", [1, 3], indirect=True)
    def test_refund(posting_engine): ...
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from postingengine.testing import Engine

GROUPS_SETTING: Final = "posting_engine_groups"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option and the setting for the number of groups."""
    help_text = "Number of groups in the engine of the fixtures posting_engine and clean_posting_engine (default: 1)."
    parser.getgroup("posting-engine").addoption(
        "--posting-engine-groups", dest=GROUPS_SETTING, metavar="N", help=help_text
    )
    parser.addini(GROUPS_SETTING, help_text, default="1")


@pytest.fixture(scope="session")
def posting_engine(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    """A running engine that all tests of a session share. Get a client with `posting_engine.client()`.

    The ledger keeps what earlier tests posted, so create accounts and payments with `new_id()`. A test that needs an
    empty ledger should use `clean_posting_engine`. `gateway_url` is the address of its HTTP API, and `advance_time`
    moves its clock forward for the rest of the session.
    """
    with _running(request) as engine:
        yield engine


@pytest.fixture
def clean_posting_engine(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    """A running engine with an empty ledger, for a single test. It takes a few seconds to start."""
    with _running(request) as engine:
        yield engine


def _choose_groups(request: pytest.FixtureRequest) -> int:
    """Return the number of groups from the fixture's parameter, the command line or the settings, in that order."""
    config = request.config
    groups = getattr(request, "param", None)
    if groups is None:
        groups = config.getoption(GROUPS_SETTING) or config.getini(GROUPS_SETTING)
    if not str(groups).isdecimal() or int(groups) < 1:
        pytest.fail(
            f"the engine's number of groups must be a whole number of at least 1; got {groups!r}", pytrace=False
        )
    return int(groups)


@contextmanager
def _running(request: pytest.FixtureRequest) -> "Iterator[Engine]":
    # Imported late, because every pytest run loads this module and few runs need gRPC.
    from postingengine.testing import Engine  # noqa: PLC0415

    engine = Engine(groups=_choose_groups(request), test_clock=True)
    capture = request.config.pluginmanager.getplugin("capturemanager")
    # The first start on a machine may compile for minutes, so show its progress.
    with capture.global_and_fixture_disabled() if capture else nullcontext():
        engine.start()
    try:
        yield engine
    finally:
        engine.stop()
