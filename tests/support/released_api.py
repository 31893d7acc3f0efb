"""Describes the public surface of the client, the command line and the HTTP gateway.

`golden/released_api.json` holds this description for release 0.5.0 (commit f18ea56e). Only a release changes it.
"""

import enum
import inspect
from collections.abc import Iterator
from typing import Any, is_typeddict

import click


def seen_of_client(package: Any, testing: Any) -> dict[str, Any]:
    """Return each public name of the client with its signature, members or type."""
    names = set(package.__all__) - {"IdBytes"}  # IdBytes is newer, and Python cannot show its signature.
    values = {name: getattr(package, name) for name in names} | {"testing.Engine": testing.Engine}
    return dict(part for name, value in sorted(values.items()) for part in _seen(name, value))


def _seen(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if not inspect.isclass(value):
        yield name, _parameters(value) if inspect.isfunction(value) else type(value).__name__
        return
    if issubclass(value, enum.Enum):
        yield name, {member: repr(one.value) for member, one in value.__members__.items()}
        return
    yield f"{name} is a", [base.__name__ for base in value.__mro__ if not base.__name__.startswith("_")]
    yield name, _list_keys(value) if is_typeddict(value) else _parameters(value)
    if issubclass(value, tuple):
        yield f"{name} as a tuple", list(value._fields)  # type: ignore[attr-defined]
    for member in dir(value):
        if not member.startswith("_"):
            found = inspect.getattr_static(value, member)
            yield f"{name}.{member}", _parameters(found) if inspect.isfunction(found) else "attribute"


def _list_keys(dictionary: Any) -> list[str]:
    """Return the keys of a `TypedDict` as parameters. An optional key has a default, so that it can be added."""
    return [key if key in dictionary.__required_keys__ else f"{key}=omitted" for key in dictionary.__annotations__]


def _parameters(function: Any) -> list[str]:
    """Return each parameter as NAME or NAME=DEFAULT, prefixed with a star if it is keyword-only."""
    return [
        "*" * (one.kind is one.KEYWORD_ONLY)
        + one.name
        + ("" if one.default is one.empty else f"={_default(one.default)}")
        for one in inspect.signature(function).parameters.values()
        if one.kind is not one.VAR_KEYWORD
    ]


def _default(value: Any) -> str:
    """Describe a default value. A function's `repr` is not used, because it holds a memory address."""
    return "<function>" if inspect.isfunction(value) else repr(value)


def seen_of_commands(command: click.Command, name: str = "posting-engine") -> dict[str, Any]:
    """Return the options and arguments of a command and its subcommands, with their defaults and choices."""
    seen = {name: dict(_parameter(number, one) for number, one in enumerate(command.params))}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for below in command.list_commands(context):
            found = command.get_command(context, below)
            assert found is not None
            seen |= seen_of_commands(found, f"{name} {below}")
    return seen


def _parameter(number: int, one: click.Parameter) -> tuple[str, list[str]]:
    written = " ".join(one.opts + one.secondary_opts) if isinstance(one, click.Option) else f"argument {one.name}"
    default = repr(one.default) if isinstance(one.default, bool | int | float | str) else ""
    choices = one.type.choices if isinstance(one.type, click.Choice) else ()
    return written, ["required" if one.required else default, *map(str, choices)]


def describe_http_routes(document: dict[str, Any]) -> dict[str, list[str]]:
    """Return the names of each route's parameters, given the gateway's OpenAPI document."""
    return {
        f"{method.upper()} {path}": [parameter["name"] for parameter in operation.get("parameters", ())]
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }
