"""Derives JSON types from the messages of payment.proto, so that a new field of gRPC is also a field of HTTP.

A field keeps its name and its comment, and the server checks its value. JSON differs in these ways:

- An enum value has no prefix, and is in lower case unless it is an outcome.
- A response has null for an empty string, and calls its legs `transfers`.
- A request cannot have an empty string, because an unset variable would otherwise remove a bound or a fee.
"""

import re
from collections.abc import Callable, Collection
from functools import cache, partial
from importlib.resources import files
from typing import Annotated, Any, Final, Literal

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from msgspec import UNSET, Meta, Struct, UnsetType, defstruct

from apps.gateway import schema_types as types
from apps.gateway.inputs import Input
from apps.gateway.problems import invalid_field
from postingengine.common.spelling import format_time

ITEMS_MAX: Final = 1000
"""Most items in a list of a request, because other callers wait while the gateway converts them."""

_OMITTED: Final = ("timestamp", "group", "position", "fault", "balances_fault", "condition_legs")
_IDS: Final = ("account", "sources", "via", "others", "source", "destination")
_AMOUNTS: Final = ("share", "percent", "cap", "fixed", "expected_total", "refunded_before")
_INPUT_STRINGS: Final = dict.fromkeys(_IDS, types.Id) | dict.fromkeys(_AMOUNTS, types.Amount)
_INPUT_STRINGS.update(amount=types.AmountOrAll, ledger=types.LedgerCode)
_NEVER_EMPTY: Final = {
    **dict.fromkeys(("id", "account", "debit", "credit", "payment_id", "request_id"), types.Uuid),
    **dict.fromkeys(("amount", "balance", "reserved", "posted", "released", "refunded", "refundable"), types.AmountSum),
    "ledger": types.LedgerCode,
}
"""The types of the strings that a response always has."""
_HTTP_NAMES: Final = {"`legs`": "`transfers`", "`with_balances`": "`balances`", "empty": "absent"}
_WORD: Final = re.compile(r"`?\w+`?")
_DEFINITION: Final = re.compile(r"(?:message|enum|service) (\w+) {|oneof \w+ {|.*?(\w+) = \d+")


def add_fields[Class](
    *messages: type[Message], omit: Collection[str] = (), required: Collection[str] = ()
) -> Callable[[type[Class]], type[Class]]:
    """Return a decorator that gives a struct each field of the messages that it does not define itself."""
    fields = {field.name: field for message in messages for field in message.DESCRIPTOR.fields}
    kept = [field for name, field in fields.items() if name not in omit]
    return lambda base: _define_struct(base.__name__, base.__doc__, base, kept, required)


def _define_struct(name: str, summary: str | None, base: Any, fields: list[Any], required: Collection[str]) -> Any:
    definitions, is_input = list[Any](), issubclass(base, Input)
    for field in fields:
        if field.name not in (*_OMITTED, *base.__struct_fields__):
            is_optional, json_type = is_input and field.name not in required, _choose_type(field, is_input=is_input)
            meta = Meta(description=_read_comments()[field.full_name])
            annotation = Annotated[json_type | UnsetType if is_optional else json_type, meta]  # type: ignore[valid-type]
            definitions.append((field.name, annotation, UNSET) if is_optional else (field.name, annotation))
    options: Any = {"namespace": {"__doc__": summary}, "rename": {"legs": "transfers"}, "kw_only": True}
    return defstruct(name, definitions, bases=(base,), module=base.__module__, **options)


@cache
def _derive_struct(message: Any, *, is_input: bool) -> Any:
    name, base = message.full_name.split(".", 2)[2].replace(".", ""), Input if is_input else Struct
    return _define_struct(name, _read_comments()[message.full_name], base, message.fields, ("account",))


def _choose_type(field: Any, *, is_input: bool) -> Any:
    item: Any
    if _is_map(field):
        return dict[str, str]
    if field.message_type:
        item = _derive_struct(field.message_type, is_input=is_input)
    elif field.enum_type:
        item = Literal[tuple(_name_values(field.enum_type).values())] if is_input else str
    elif field.type != FieldDescriptor.TYPE_STRING:
        item = bool if field.type == FieldDescriptor.TYPE_BOOL else types.Unsigned32
    else:
        item = _INPUT_STRINGS.get(field.name, str) if is_input else _NEVER_EMPTY.get(field.name, str | None)
    if field.is_repeated:
        length_min = int(field.name == "destinations")  # An empty list would commit or release the whole payment.
        return Annotated[list[item], Meta(min_length=length_min, max_length=ITEMS_MAX)] if is_input else list[item]
    return item | None if not is_input and (field.has_presence or field.enum_type) else item


def _is_map(field: Any) -> bool:
    return bool(field.message_type and field.message_type.GetOptions().map_entry)


@cache
def _name_values(enum: Any) -> dict[int, str]:
    """Return the JSON name of each value of an enum except zero, by its number."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    names = {value.number: value.name.removeprefix(prefix) for value in enum.values if value.number}
    return names if enum.name == "Outcome" else {number: name.lower() for number, name in names.items()}


@cache
def _read_comments() -> dict[str, str]:
    """Return the comment of each message and field by its full name, because the generated code has no comments."""
    comments, scopes, words = dict[str, str](), ["postingengine.v1"], list[str]()
    for line in map(str.strip, files(__package__).joinpath("payment.proto").read_text("utf-8").splitlines()):
        if line.startswith("//"):
            words += line.split()[1:]
            continue
        if line == "}":
            scopes.pop()
        elif definition := _DEFINITION.match(line):
            name = ".".join(filter(None, (scopes[-1], *definition.groups())))
            comments.setdefault(name, _WORD.sub(lambda word: _HTTP_NAMES.get(word[0], word[0]), " ".join(words)))
            scopes += [name] * line.endswith("{")
        words = []
    return comments


def fill_message(message: Any, body: Struct, path: str = "") -> None:
    """Copy each field that a request has in common with a message. Raises `ProblemError` for contradicting fields."""
    fields = message.DESCRIPTOR.fields_by_name
    for name in body.__struct_fields__:
        if (value := getattr(body, name)) in (UNSET, None, []) or (field := fields.get(name)) is None:
            continue
        if value == "" and name not in ("reference", "description"):
            raise invalid_field(path + name, "must not be empty: give it a value, or leave the field out")
        if field.containing_oneof and (other := message.WhichOneof(field.containing_oneof.name)):
            raise invalid_field(path + name, f"cannot be combined with {other}: send only one of them")
        if field.enum_type:
            numbers = {text: number for number, text in _name_values(field.enum_type).items()}
            value = [numbers[text] for text in value] if field.is_repeated else numbers[value]
        if isinstance(value, dict):
            getattr(message, name).update(value)
        elif isinstance(value, Struct):
            getattr(message, name).SetInParent()
            fill_message(getattr(message, name), value, f"{path}{name}.")
        elif field.message_type:
            for index, item in enumerate(value):
                fill_message(getattr(message, name).add(), item, f"{path}{name}[{index}].")
        elif field.is_repeated:
            getattr(message, name).extend(value)
        else:
            setattr(message, name, value)


def render_message[Output: Struct](output_type: type[Output], message: Message, **values: object) -> Output:
    """Return a message as a response. `values` has the fields that the response adds or replaces."""
    for name, is_optional, convert in _plan_rendering(output_type, message.DESCRIPTOR):
        if name not in values:
            values[name] = None if is_optional and not message.HasField(name) else convert(getattr(message, name))
    if values.get("booked_at", "") is None and (time_ns := getattr(message, "timestamp", 0)):
        values["booked_at"] = format_time(time_ns)  # A router of 0.5.0 sets only the number.
    return output_type(**values)


@cache
def _plan_rendering(output_type: type[Struct], message: Any) -> list[tuple[str, bool, Callable[[Any], object]]]:
    fields = (field for field in message.fields if field.name in output_type.__struct_fields__)
    return [(field.name, field.has_presence, _choose_converter(field)) for field in fields]


def _choose_converter(field: Any) -> Callable[[Any], object]:
    convert: Callable[[Any], object] = lambda value: None if value == "" else value  # noqa: E731
    if _is_map(field):
        return lambda pairs: dict(sorted(pairs.items()))
    if field.message_type:
        convert = partial(render_message, _derive_struct(field.message_type, is_input=False))
    elif field.enum_type:
        convert = _name_values(field.enum_type).get
    return (lambda items: list(map(convert, items[:]))) if field.is_repeated else convert
