"""Generates the reference of the gRPC API from the comments in the .proto files."""

import tempfile
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
)

from docs.generator.markdown import escape_prose, format_table
from proto.contract import PROTO, protoc

PACKAGE: Final = "postingengine.v1"

Comments = Mapping[tuple[int, ...], str]
"""The comments of one file, by the path of the element in its descriptor."""


def render() -> Iterator[str]:
    """Yield the Markdown blocks of the page."""
    with tempfile.TemporaryDirectory() as folder:
        compiled = Path(folder) / "descriptors"
        protoc(PROTO, "--include_source_info", f"--descriptor_set_out={compiled}")
        files = [file for file in FileDescriptorSet.FromString(compiled.read_bytes()).file if file.package == PACKAGE]
    yield "# gRPC API"
    yield (
        f"The package is `{PACKAGE}`, and its files are in `proto/postingengine/v1`. Servers support gRPC reflection. "
        "The [gRPC page](../grpc.md) explains how to call the API and how to retry."
    )
    for file in sorted(files, key=lambda file: (not file.service, "admin" in file.name, file.name)):
        yield from _render_file(file)


def _render_file(file: FileDescriptorProto) -> Iterator[str]:
    comments = {
        tuple(location.path): textwrap.dedent(location.leading_comments or location.trailing_comments).strip()
        for location in file.source_code_info.location
    }
    yield f"## {Path(file.name).name}"
    for index, service in enumerate(file.service):
        path = (file.SERVICE_FIELD_NUMBER, index)
        yield f"### {service.name}"
        yield escape_prose(comments[path])
        for number, method in enumerate(service.method):
            request = "stream " * method.client_streaming + _format_type_name(method.input_type)
            response = "stream " * method.server_streaming + _format_type_name(method.output_type)
            yield f"#### {method.name}"
            yield f"Takes `{request}` and returns `{response}`."
            yield escape_prose(comments[*path, service.METHOD_FIELD_NUMBER, number])
    for index, message in enumerate(file.message_type):
        yield from _render_message(message, (file.MESSAGE_TYPE_FIELD_NUMBER, index), comments)
    for index, enum in enumerate(file.enum_type):
        yield from _render_enum(enum, (file.ENUM_TYPE_FIELD_NUMBER, index), comments)


def _render_message(message: DescriptorProto, path: tuple[int, ...], comments: Comments) -> Iterator[str]:
    rows = []
    map_types = {
        nested.name: f"map<{', '.join(map(_format_field_type, nested.field))}>"
        for nested in message.nested_type
        if nested.options.map_entry
    }
    for index, field in enumerate(message.field):
        if field.options.deprecated:
            continue
        meaning = comments[*path, message.FIELD_FIELD_NUMBER, index]
        if field.HasField("oneof_index") and not field.proto3_optional:
            meaning += f" Part of the oneof `{message.oneof_decl[field.oneof_index].name}`."
        field_type = map_types.get(field.type_name.rpartition(".")[2]) or _format_field_type(field)
        rows.append((f"`{field.name}`", f"`{field_type}`", meaning))
    yield f"### {message.name}"
    yield escape_prose(comments.get(path, ""))
    yield format_table(("field", "type", "meaning"), rows)
    for index, nested in enumerate(message.nested_type):
        if nested.name not in map_types:
            yield from _render_message(nested, (*path, message.NESTED_TYPE_FIELD_NUMBER, index), comments)
    for index, enum in enumerate(message.enum_type):
        yield from _render_enum(enum, (*path, message.ENUM_TYPE_FIELD_NUMBER, index), comments)


def _render_enum(enum: EnumDescriptorProto, path: tuple[int, ...], comments: Comments) -> Iterator[str]:
    yield f"### {enum.name}"
    yield escape_prose(comments[path])
    rows = [
        (f"`{value.name}`", value.number, comments[*path, enum.VALUE_FIELD_NUMBER, index])
        for index, value in enumerate(enum.value)
    ]
    yield format_table(("value", "number", "meaning"), rows)


def _format_field_type(field: FieldDescriptorProto) -> str:
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    label = "repeated " if field.label == field.LABEL_REPEATED else "optional " * field.proto3_optional
    return label + (_format_type_name(field.type_name) or scalar)


def _format_type_name(name: str) -> str:
    return name.removeprefix(f".{PACKAGE}").lstrip(".")
