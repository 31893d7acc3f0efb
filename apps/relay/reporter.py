"""Reports a relay's state to the engine, so that `describe`, the metrics and the console show every relay.

A relay that stores its own cursor also copies that cursor to a subscription, whose name starts with "relay:". The relay
never reads the copy. The copy keeps the relay and its lag visible after the relay has died.
"""

import hashlib
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, Self, cast

from apps.relay.runner import Relay, print_relay_status
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server, underlying_fault
from postingengine.events import places_of
from postingengine.ids import new_id
from postingengine.subscriptions import TAKEN
from postingengine.v1.event_pb2 import (
    ConsumerReport,
    GroupPosition,
    KeepPlaceRequest,
    KeepPlaceResponse,
    SubscriptionAction,
)

REPORT_INTERVAL_S: Final = 2.0
REQUEST_TIMEOUT_S: Final = 2.0
PROBLEM_CHARACTERS_MAX: Final = 300
LABEL_CHARACTERS_MAX: Final = 40


def name_relay(kind: str, label: str, *identity: object) -> str:
    """Return a name such as "relay:postgres:books:1f0c9a". `identity` tells relays with the same label apart."""
    digest = hashlib.blake2b(repr((label, *map(str, identity))).encode(), digest_size=3).hexdigest()
    return f"relay:{kind}:{_shorten(label, LABEL_CHARACTERS_MAX)}:{digest}"


def _shorten(text: str, characters_max: int) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:characters_max])


class RelayReporter:
    """Sends reports from a thread while its `with` block runs. A failed report never stops the relay."""

    def __init__(
        self, server: Server, relay: Relay, name: str, ledgers: Iterable[int], *, copies_cursor: bool, once: bool
    ) -> None:
        """With `once`, the relay only updates an existing copy, so that a single export leaves nothing behind."""
        self._server, self._relay, self._copies_cursor = server, relay, copies_cursor
        self._request = KeepPlaceRequest(subscription=name, instance=new_id().bytes, ledgers=ledgers)
        self._needs_copy, self._copied_cursor, self._has_warned = once and copies_cursor, "", False
        self._stopping, self._thread = threading.Event(), threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        """Start reporting."""
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Send a last report, unless the engine is slow."""
        self._stopping.set()
        self._thread.join(REQUEST_TIMEOUT_S)

    def _run(self) -> None:
        address, identity = self._server.address, self._server.identity
        with Server(address, REQUEST_TIMEOUT_S, identity) as connection:
            while not self._stopping.wait(REPORT_INTERVAL_S):
                self._report(connection)
            if self._relay.delivered_cursor:
                self._report(connection)
                if self._copies_cursor:
                    self._send(connection, SubscriptionAction.SUBSCRIPTION_ACTION_LEAVE)

    def _report(self, connection: Server) -> None:
        if self._needs_copy:
            response = self._send(connection, SubscriptionAction.SUBSCRIPTION_ACTION_KEEP)
            if response is None or not response.places:
                return
            self._needs_copy = False
        problem, cursor = self._relay.problem, self._relay.delivered_cursor
        # A relay that stands by must leave the lease to the active relay.
        if self._copies_cursor and cursor and (cursor != self._copied_cursor or not problem):
            places = [
                GroupPosition(group=group, position=place.position, time=place.time)
                for group, place in places_of(cursor).items()
                if not place.was_away
            ]
            if self._send(connection, SubscriptionAction.SUBSCRIPTION_ACTION_KEEP, places=places) is not None:
                self._copied_cursor = cursor
        with suppress(EngineStopped):  # Without the number of dead letters, a report would claim that there are none.
            dead_letters = self._relay.count_dead_letters()
            report = ConsumerReport(problem=_shorten(problem, PROBLEM_CHARACTERS_MAX), dead_letters=dead_letters)
            self._send(connection, SubscriptionAction.SUBSCRIPTION_ACTION_REPORT, report=report)

    def _send(self, connection: Server, action: SubscriptionAction, **fields: Any) -> KeepPlaceResponse | None:
        request = KeepPlaceRequest(action=action, **fields)
        request.MergeFrom(self._request)
        try:
            self._server.verify_cluster()
            return cast(KeepPlaceResponse, connection.call(connection.posting.KeepPlace, request))
        except EngineStopped as error:
            fault = underlying_fault(error)
            is_expected = fault is not None and fault.reason == TAKEN
            if error.code is ExitCode.REFUSED and not (is_expected or self._has_warned or self._stopping.is_set()):
                self._has_warned = True
                print_relay_status(f"operators cannot see this relay's progress, but delivery goes on: {error}")
            return None
