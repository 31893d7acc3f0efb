"""An event as others take it: a CloudEvents envelope in JSON, with what the API says of it as `data`."""

import json
from typing import Any, Final

from apps.common.event_stream import ACCOUNTS
from apps.common.values import id_text, time_text
from postingengine import AMOUNT_ALL, NO_LIMIT, Event, EventKind
from postingengine.ids import NO_ID

CONTENT_TYPE: Final = "application/cloudevents+json; charset=utf-8"
SOURCE: Final = "/posting-engine/"
CLUSTER_CHARACTERS: Final = 12


def name_of(event: Event, cluster: str) -> str:
    """Return what names an event for ever: told again, it has the same.

    A cluster that was restored has an id of its own, and other events at the positions of the old one's.
    """
    return f"{cluster[:CLUSTER_CHARACTERS]}-{event.group}-{event.position}"


def envelope(event: Event, cluster: str) -> bytes:
    """Return the event in its envelope, the same bytes each time. `subject` is the transfer or account."""
    made: dict[str, Any] = {
        "specversion": "1.0",
        "id": name_of(event, cluster),
        "source": SOURCE + cluster,
        "type": f"postingengine.v1.{event.kind.name.lower()}",
        "subject": id_text(event.account if event.kind in ACCOUNTS else event.id),
        "time": f"{event.booked_at:%Y-%m-%dT%H:%M:%S.%fZ}",
        "datacontenttype": "application/json",
        "data": data_of(event),
    }
    if event.kind is EventKind.SETTINGS:
        del made["subject"]
    return json.dumps(made, ensure_ascii=False, separators=(",", ":")).encode()


def named_in(body: bytes) -> tuple[str, str]:
    """Return the kind of event that an envelope has, and its transfer or account; empty where it has none."""
    read = json.loads(body)
    return read["type"].rpartition(".")[2], read.get("subject", "")


def data_of(event: Event) -> dict[str, object]:
    """Return the fields that an event of its kind has; amounts in minor units.

    Numbers that may pass 2^53 are text, or JavaScript would round them. `requested` is null where all that was left was
    asked for.
    """
    told: dict[str, object] = {"kind": event.kind.name}
    if event.kind is not EventKind.SETTINGS:
        told |= {"ledger": event.ledger, "code": event.code, "outcome": event.outcome.name, "flags": event.flags}
        told |= {"reference": _id(event.reference), "asked_by": event.asked_by}
        told |= {"reference_text": event.reference.text or None, "description": event.description or None}
        if event.kind in ACCOUNTS:
            told |= {"account": id_text(event.account), "overdraft_limit": str(event.amount)}
            for side, named in limits_named(event).items():
                told[side] = {name: None if most is None else str(most) for name, most in named.items()}
        else:
            told |= {
                "id": id_text(event.id),
                "debit_account": id_text(event.debit),
                "credit_account": id_text(event.credit),
                "amount": str(event.amount),
                "requested": None if event.requested == AMOUNT_ALL else str(event.requested),
                "followed": _id(event.followed),
                "leg": event.leg,
                "effective_at": time_text(event.effective_at),
            }
            told |= {name: str(held) for name, held in balances_of(event).items()}
    return told | {"timestamp": str(event.timestamp), "group": event.group, "position": str(event.position)}


def balances_of(event: Event) -> dict[str, int]:
    """Return what its accounts held after it, where that was asked for."""
    held = {"debit_balance": event.debit_balance, "credit_balance": event.credit_balance}
    return {name: value for name, value in held.items() if value is not None}


def limits_named(event: Event) -> dict[str, dict[str, int | None]]:
    """Return, by side, the limits over time that an account's event names; None for one that it takes off."""
    sides = {"debit_limits": event.debit_limits, "credit_limits": event.credit_limits}
    return {
        side: {name: None if most == NO_LIMIT else most for name, most in limits._asdict().items() if most is not None}
        for side, limits in sides.items()
        if limits is not None
    }


def _id(value: bytes) -> str | None:
    return None if value == NO_ID else id_text(value)
