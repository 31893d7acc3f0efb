"""Tests that programs and scripts written for release 0.5.0 still work with the client and the command line."""

import copy
import dataclasses
import json
import pickle
from typing import Any

import grpc
import numpy as np
import pytest

import postingengine
from apps.gateway.application import OPERATIONS
from apps.gateway.openapi import build_document
from cli.main import posting_engine as command
from postingengine import (
    ChainState,
    Kind,
    Outcome,
    PostedBalance,
    ReadPoint,
    ReservationState,
    StoredTransfer,
    Transfer,
    Unavailable,
    testing,
)
from postingengine.common.faults import ErrorStatus
from postingengine.common.texts import Record, TextReference
from postingengine.common.transfers import time_ns
from postingengine.events import EventKind
from tests.support.paths import TESTS
from tests.support.released_api import describe_http_routes, seen_of_client, seen_of_commands

RELEASED = json.loads((TESTS / "golden" / "released_api.json").read_text())
CHANGED_CLIENT_NAMES = {
    "Commit as a tuple",
    "Release as a tuple",
    "Refund as a tuple",
}
"""The names whose signature has changed deliberately. The changelog has an upgrade step for each."""
CHANGED_OPTIONS = set[tuple[str, str]]()
"""The commands and options that were removed or have another default. The changelog has an upgrade step for each."""
HOLD = Transfer(b"\1" * 16, b"\2" * 16, 1250, 1, Kind.RESERVE, b"\3" * 16)
OF_OLD = (HOLD, 1250, Outcome.POSTED, 17, 1, 4, 0, ChainState.NONE, ReservationState.OPEN, 0)


def test_client_api_stays_compatible_with_the_previous_release() -> None:
    today = seen_of_client(postingengine, testing)
    changed_names = {name for name, seen in RELEASED["client"].items() if not serves(seen, today.get(name), name)}
    assert changed_names == CHANGED_CLIENT_NAMES


def serves(seen: Any, today: Any, name: str) -> bool:
    """Whether something still does for whoever knows what was seen of it."""
    if isinstance(seen, dict):
        return isinstance(today, dict) and seen.items() <= today.items()
    if isinstance(seen, str) or name.endswith(" as a tuple"):
        return bool(seen == today)
    if name.endswith(" is a"):
        return set(seen) <= set(today)
    return takes(seen, today)


def takes(seen: list[str], today: list[str]) -> bool:
    """Whether a function takes what it took: by place and by name, with the same defaults, and needs no more."""
    by_place = [one for one in seen if not one.startswith("*")]
    now = {name_of(one): one.lstrip("*") for one in today}
    is_in_place = [name_of(one) for one in today[: len(by_place)]] == [name_of(one) for one in by_place]
    kept = all(now.get(name_of(one)) == one.lstrip("*") for one in seen if "=" in one)
    return is_in_place and kept and {name_of(one) for one in today if "=" not in one} <= set(map(name_of, seen))


def name_of(parameter: str) -> str:
    return parameter.lstrip("*").partition("=")[0]


def test_cli_commands_options_and_defaults_stay_backward_compatible() -> None:
    today, changed_options = seen_of_commands(command), set[tuple[str, str]]()
    for name, released_options in RELEASED["commands"].items():
        for option, (default, *choices) in released_options.items():
            new_default, *new_choices = today[name].get(option, [None])
            if new_default != default or not set(choices) <= set(new_choices):
                changed_options.add((name, option))
        required_options = {option for option, (default, *_) in today[name].items() if default == "required"}
        changed_options |= {(name, option) for option in required_options - released_options.keys()}
    assert changed_options == CHANGED_OPTIONS


def test_http_api_keeps_every_previously_released_route_and_parameter() -> None:
    routes = describe_http_routes(build_document(OPERATIONS, needs_tokens=False))
    for route, parameters in RELEASED["http"].items():
        assert set(parameters) <= set(routes[route]), route


def test_stored_transfer_still_unpacks_as_a_ten_field_tuple() -> None:
    stored = StoredTransfer(*OF_OLD, remaining=1000, committed=250, coordinator=2, given_back=3)
    transfer, moved, *_, state, reversed_ = stored
    assert (transfer, moved, state, reversed_) == (HOLD, 1250, ReservationState.OPEN, 0)
    assert stored == OF_OLD == StoredTransfer(*OF_OLD)
    assert len(stored) == len(stored._asdict()) == 10
    match stored:
        case StoredTransfer(_, _, outcome, _, _, _, _, _, _, _):
            assert outcome is Outcome.POSTED


def test_extra_stored_transfer_attributes_survive_copy_and_pickle() -> None:
    other = StoredTransfer(*OF_OLD)
    stored = StoredTransfer(*OF_OLD, 1000, 250, 2, (other,), 3)
    for one in (copy.copy(stored), copy.deepcopy(stored), pickle.loads(pickle.dumps(stored)), stored._replace(leg=1)):
        assert (one.remaining, one.committed, one.coordinator, one.duplicates, one.given_back) == (
            *(1000, 250, 2),
            (other,),
            3,
        )
    assert stored._replace(leg=1, remaining=5).remaining == 5
    assert "remaining=1000" in repr(stored)
    assert StoredTransfer._make(OF_OLD).remaining == 0
    with pytest.raises(TypeError, match="strange"):
        stored._replace(strange=1)
    balance = PostedBalance(1, 2, 1, ReadPoint(0, 1, 2), scale=2)
    assert str(balance._replace(posted=5).whole(5)) == "0.05"


def test_timestamp_accepts_a_numpy_integer() -> None:
    now = 1_700_000_000_000_000_000
    assert time_ns(np.int64(now), "from_time") == now  # type: ignore[arg-type]


def test_fault_round_trips_through_pickle() -> None:
    told = ErrorStatus(grpc.StatusCode.UNAVAILABLE, "the connection was lost")
    fault = pickle.loads(pickle.dumps(Unavailable(told, outcome_unknown=True, attempts=3, ids=[b"\3" * 16])))
    assert isinstance(fault, Unavailable)
    assert (fault.told, fault.outcome_unknown, fault.attempts, fault.ids) == (told, True, 3, (b"\3" * 16,))


@pytest.mark.parametrize(
    "value",
    [
        TextReference(b"\5" * 16, "invoice 17"),
        dataclasses.replace(HOLD, reference=TextReference(b"\5" * 16, "invoice 17")),
        Record(bytes(128), b"texts"),
        Outcome(9999),
        EventKind(99),
    ],
    ids=lambda value: type(value).__name__,
)
def test_values_from_newer_releases_survive_copy_and_pickle(value: Any) -> None:
    for one in (copy.deepcopy(value), pickle.loads(pickle.dumps(value))):
        assert one == value
        assert getattr(one, "__dict__", None) == getattr(value, "__dict__", None)
