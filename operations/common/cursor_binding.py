"""Binds the cursor of a relay or of `events` to its target and filter, by the rule of `engine.core.cursor_bindings`."""

import json
from typing import Final, NamedTuple

from engine.core.cursor_bindings import build_binding, describe_mismatch, has_other_target
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Client
from postingengine.following import Wanted, request_of

REBIND_ADVICE: Final = "or pass --rebind to continue at that cursor"


class CursorBinding(NamedTuple):
    """The target and the filter of a consumer."""

    target: str
    """A description that tells this target from every other. Only its digest is stored."""
    event_filter: Wanted
    rebinds: bool = False
    """Whether the consumer takes over a cursor that belongs to another target or filter."""

    @classmethod
    def resolve(cls, client: Client, target: str, event_filter: Wanted, *, rebinds: bool) -> CursorBinding:
        """Return the binding with the owners that the engine applies by default for this caller. Raises `Fault`."""
        if not (event_filter.get("owners") or event_filter.get("accounts")):
            event_filter = event_filter | Wanted(owners=client.granted_owners())
        return cls(target, event_filter, rebinds)

    @property
    def text(self) -> str:
        """The form in which the binding is stored. It does not depend on the order or the repetition of options."""
        request = request_of(None, self.event_filter)
        filters = {
            "accounts": sorted({account.hex() for account in request.accounts}),
            "codes": sorted({*request.codes}),
            "entries": request.entries,
            "kinds": sorted({*request.kinds}),
            "ledgers": sorted({*request.ledgers}),
            "owners": sorted({*request.owners}),
            "refusals": request.with_refusals,
        }
        return build_binding(self.target, json.dumps({name: value for name, value in filters.items() if value}))

    @property
    def subscription_options(self) -> Wanted:
        """The options of an event stream that make the engine check and store this binding."""
        return Wanted(binding=self.text, rebind=self.rebinds)

    def has_other_target(self, stored: str) -> bool:
        """Return whether a stored binding names another target."""
        return has_other_target(stored, self.text)

    def require_match(self, stored: str, holder: str, advice: str) -> None:
        """Raise `EngineStopped` unless this consumer may use the cursor that `holder` stores with a binding."""
        if not self.rebinds and (mismatch := describe_mismatch(stored, self.text)):
            raise EngineStopped(ExitCode.REFUSED, f"{holder} {mismatch}: {advice}")
