"""Generates the reference of cluster.yml from the structs that parse it."""

import inspect
from collections.abc import Iterator
from enum import Enum

import msgspec
import msgspec.inspect as types

from docs.generator.markdown import escape_prose, format_table, read_attribute_docs
from engine.config import ClusterConfig


def render() -> Iterator[str]:
    """Yield the Markdown blocks of the page."""
    yield "# cluster.yml"
    yield (
        "This page lists every key of the configuration file. An unknown key is an error. `posting-engine init` writes "
        "a file to start from, and [deploy](../operating/deploy.md) shows a file for three machines."
    )
    yield from _render_section(types.type_info(ClusterConfig), "")


def _render_section(section: types.Type, path: str) -> Iterator[str]:
    match section:
        case types.StructType(cls=struct, fields=fields):
            docs = read_attribute_docs(struct)
            yield f"## {path or 'Top level'}"
            yield escape_prose(inspect.getdoc(struct) or "")
            rows = [
                (f"`{field.encode_name}`", _format_type(field.type), _format_default(field), docs[field.name])
                for field in fields
            ]
            yield format_table(("key", "type", "default", "meaning"), rows)
            for field in fields:
                yield from _render_section(field.type, f"{path}.{field.encode_name}".lstrip("."))
        case types.CollectionType(item_type=item):
            yield from _render_section(item, path)
        case types.UnionType(types=alternatives):
            for alternative in alternatives:
                yield from _render_section(alternative, path)
        case types.EnumType(cls=choices):
            docs = read_attribute_docs(choices)
            yield f"Values of `{path}`:"
            yield format_table(("value", "meaning"), [(f"`{choice.value}`", docs[choice.name]) for choice in choices])


def _format_type(value_type: types.Type) -> str:
    match value_type:
        case types.CollectionType(item_type=item):
            return f"list ({_format_type(item)})"
        case types.TupleType(item_types=items):
            return f"[{', '.join(map(_format_type, items))}]"
        case types.LiteralType(values=values):
            return " or ".join(f"`{value}`" for value in values)
        case types.UnionType(types=alternatives):
            return " or ".join(_format_type(item) for item in alternatives if not isinstance(item, types.NoneType))
    names = {
        types.BoolType: "boolean",
        types.CustomType: "any",
        types.EnumType: "choice",
        types.FloatType: "number",
        types.IntType: "integer",
        types.StrType: "text",
        types.StructType: "section",
    }
    return names[type(value_type)]


def _format_default(field: types.Field) -> str:
    if field.required:
        return "required"
    match field.default:
        case None | () | "" | msgspec.NODEFAULT | msgspec.Struct():
            return ""
        case Enum(value=value):
            return f"`{value}`"
        case int(size) if "bytes" in field.name and size >= 1 << 20 and size % (1 << 20) == 0:
            return f"`{size}` ({size >> 20:,} MiB)"
    return f"`{msgspec.json.encode(field.default).decode()}`"
