"""Generates the reference of the Python client from its signatures and docstrings.

It inspects the imported package, because the client creates some methods and docstrings at import time.
"""

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any, Final

import postingengine
from docs.generator.markdown import (
    ROOT,
    escape_prose,
    format_code,
    format_table,
    read_assignment_docs,
    read_attribute_docs,
)
from postingengine import testing

SIGNATURE_COLUMNS: Final = 100
INTERNAL_METHODS: Final = {
    "Client": ("begin_anew", "go_on", "leave_grpc", "let_go"),
    "AsyncClient": ("saw", "submit_later", "submit_now", "take_over"),
    "InvalidItem": ("of_item",),
    "Metadata": ("clear", "pop", "popitem", "setdefault", "update"),
}
"""Methods that the reference omits, by class, because applications have no use for them.

They serve the fork hooks and the client itself, or only raise an error. Their public names stay, because they were
released.
"""


def render() -> Iterator[str]:
    """Yield the Markdown blocks of the page."""
    yield "# Python client"
    yield (
        "Import these names from `postingengine`. `Client` blocks and is thread-safe. `AsyncClient` has the same "
        "methods as coroutines and asynchronous iterators. [Clients](../clients.md) is the guide."
    )
    exported = {name: getattr(postingengine, name) for name in sorted(postingengine.__all__)}
    classes = {name: value for name, value in exported.items() if inspect.isclass(value)}
    functions = {name: value for name, value in exported.items() if inspect.isfunction(value)}
    yield "## Client"
    yield from _render_class(classes.pop("Client"), "###")
    yield "## AsyncClient"
    inherited = frozenset(dir(postingengine.Client))
    yield from _render_class(classes.pop("AsyncClient"), "###", inherited)
    yield "## Functions"
    for name, function in functions.items():
        yield from _render_function(name, function, "###")
    yield "## Types"
    for name, owner in classes.items():
        yield f"### {name}"
        yield from _render_class(owner, "####")
    yield "## Constants and aliases"
    docs: dict[str, str] = {}
    package = ROOT / "client" / "postingengine"
    for path in sorted([*package.glob("*.py"), *package.glob("common/*.py")]):
        docs |= read_assignment_docs(ast.parse(path.read_text()).body)
    # A module may use the name of a public class for something else, such as the type variable `Client`.
    constants = [name for name in exported if name in docs and not (inspect.isclass(exported[name]) and not docs[name])]
    yield format_table(("name", "meaning"), [(f"`{name}`", docs[name]) for name in constants])
    yield "## postingengine.testing"
    yield escape_prose(inspect.getdoc(testing) or "")
    for name, value in vars(testing).items():
        if inspect.isclass(value) and value.__module__ == testing.__name__ and not name.startswith("_"):
            yield f"### {name}"
            yield from _render_class(value, "####")


def _render_class(owner: type, heading: str, omitted: frozenset[str] = frozenset()) -> Iterator[str]:
    own_classes = [base for base in owner.__mro__ if base.__module__.startswith("postingengine")]
    if issubclass(owner, Exception):
        yield f"A subclass of {' and '.join(f'`{base.__name__}`' for base in owner.__bases__)}."
        own_classes = [owner]
    elif not issubclass(owner, Enum | bytes | dict):
        yield format_code(_format_signature(owner.__name__, owner), "python")
    yield escape_prose(inspect.getdoc(owner) or "")
    constructor = vars(owner).get("__init__")
    if constructor is not None and constructor.__doc__:
        yield escape_prose(inspect.cleandoc(constructor.__doc__))
    members = {name: value for base in reversed(own_classes) for name, value in vars(base).items() if name[0] != "_"}
    properties = {name: inspect.getdoc(value) for name, value in members.items() if isinstance(value, property)}
    fields = {name: text for name, text in read_attribute_docs(owner).items() if not callable(members.get(name))}
    attributes = fields | properties
    yield format_table(("name", "meaning"), [(f"`{name}`", text or "") for name, text in attributes.items()])
    omitted = omitted.union(INTERNAL_METHODS.get(owner.__name__, ()))
    for name, value in sorted(members.items()):
        if name not in omitted and (inspect.isfunction(value) or isinstance(value, classmethod | staticmethod)):
            yield from _render_function(f"{owner.__name__}.{name}", getattr(owner, name), heading)


def _render_function(name: str, function: Callable[..., Any], heading: str) -> Iterator[str]:
    yield f"{heading} {name}"
    yield format_code(_format_signature(name.rpartition(".")[2], function), "python")
    yield escape_prose(inspect.getdoc(function) or "")


def _format_signature(name: str, function: Callable[..., Any]) -> str:
    """Format parameters and defaults. Annotations are omitted, because their text differs between Python versions."""
    parameters: list[str] = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(text.startswith("*") for text in parameters):
            parameters.append("*")
        if parameter.name != "self":
            text = str(parameter.replace(annotation=parameter.empty))
            text = re.sub(r"<(\w+\.\w+): \d+>", r"\1", text).replace(repr(bytes(16)), "bytes(16)")
            parameters.append(re.sub(r"<.*>", "...", text))
    line = f"{name}({', '.join(parameters)})"
    if len(line) <= SIGNATURE_COLUMNS:
        return line
    return "".join([f"{name}(\n", *(f"    {text},\n" for text in parameters), ")"])
