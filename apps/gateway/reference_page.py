"""Renders the OpenAPI document as one HTML page that needs no script and no other file."""

import json
import re
from collections.abc import Iterable
from html import escape
from importlib.resources import files
from typing import Final
from urllib.parse import urlencode

from apps.gateway.decoding import JSON_MEDIA_TYPE
from apps.gateway.openapi import SCHEMA_PREFIX, Json
from apps.gateway.problem_codes import PROBLEM_CODES
from apps.gateway.problems import PROBLEM_TYPES
from postingengine.common.spelling import AMOUNT_PATTERN, UUID_PATTERN

RESPONSES_FILE: Final = "example_responses.json"
"""The response to each operation's example request, as tests/docs/test_http_examples.py has recorded it."""


def render_reference_page(document: Json) -> str:
    """Return the reference page for an OpenAPI document from `build_document`."""
    info, schemas = document["info"], document["components"]["schemas"]
    responses = json.loads(files(__package__).joinpath(RESPONSES_FILE).read_text())
    navigation, sections = ['<a href="#errors">Errors</a><a href="#objects">Objects</a>'], []
    for tag in (tag["name"] for tag in document["tags"]):
        navigation.append(f"<b>{tag.title()}</b>")
        sections.append(f"<h2>{tag.title()}</h2>")
        for path, methods in sorted(document["paths"].items()):
            for method, operation in methods.items():
                if tag in operation["tags"]:
                    navigation.append(f'<a href="#{operation["operationId"]}">{escape(operation["summary"])}</a>')
                    response = responses.get(operation["operationId"], "")  # A new operation must run to be recorded.
                    sections.append(_render_operation(method.upper(), path, operation, schemas, response))
    bodies = {_body_name(operation) for methods in document["paths"].values() for operation in methods.values()}
    nested = set(re.findall(rf"{SCHEMA_PREFIX}(\w+)", json.dumps(schemas)))
    objects = (
        f'<section id="{name}"><h3>{name}</h3><p>{_text(schema["description"])}</p>{_render_fields(schema)}</section>'
        for name, schema in sorted(schemas.items())
        if name not in bodies or name in nested
    )
    errors = (
        f'<tr id="status-{status}"><td><code>{status}</code> {title}</td><td>{_text(advice)}</td></tr>'
        for status, (title, advice) in PROBLEM_TYPES.items()
    )
    codes = (
        f"<tr><td><code>{name}</code><small>{status}</small></td><td>{_text(meaning)}</td></tr>"
        for name, (status, meaning) in PROBLEM_CODES.items()
    )
    introduction = "".join(f"<p>{_text(paragraph)}</p>" for paragraph in info["description"].split("\n\n"))
    style = files(__package__).joinpath("reference_page.css").read_text()
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{info["title"]} HTTP API</title><link rel="icon" href="data:,"><style>{style}</style></head>
<body><main><h1>{info["title"]} HTTP API</h1>{introduction}
<p>Generate a client from <a href="openapi.json">openapi.json</a>. In the examples, <code>$URL</code> is the address of
this gateway.</p>{"".join(sections)}
<h2 id="errors">Errors</h2><p>Every error is a <a href="#Problem">Problem</a>.</p><table>{"".join(errors)}</table>
<p>The gateway reports the following codes itself. Any other <code>code</code> is an outcome or fault of the engine,
which <code>posting-engine errors</code> explains.</p><table>{"".join(codes)}</table>
<h2 id="objects">Objects</h2>{"".join(objects)}</main>
<nav aria-label="Contents">{"".join(navigation)}</nav></body></html>"""


def _render_operation(method: str, path: str, operation: Json, schemas: Json, response: Json | str) -> str:
    rows = [
        _render_row(
            parameter["name"], parameter["schema"], parameter["description"], parameter["required"], parameter["in"]
        )
        for parameter in operation["parameters"]
    ]
    if body_name := _body_name(operation):
        rows = [*_field_rows(schemas[body_name], marks_required=True), *rows]
    status, success = next(iter(operation["responses"].items()))
    content = success["content"].get(JSON_MEDIA_TYPE)
    returned = _describe_type(content["schema"]) if content else 'a stream of <a href="#Event">Event</a>'
    description = "" if operation["description"].startswith(operation["summary"]) else _text(operation["description"])
    response_text = response if isinstance(response, str) else json.dumps(response, indent=2)
    return (
        f'<section id="{operation["operationId"]}"><h3>{escape(operation["summary"])}</h3>'
        f'<p><code class="route"><b class="{method}">{method}</b> {path}</code></p>'
        f"<p>{description} Returns {status} with {returned}.</p>"
        f'<pre tabindex="0">{escape(build_example_request(path, operation))}</pre>'
        f'<details><summary>Example response</summary><pre tabindex="0">{escape(response_text)}</pre></details>'
        f"<table>{''.join(rows)}</table></section>"
    )


def _body_name(operation: Json) -> str:
    if "requestBody" not in operation:
        return ""
    return str(operation["requestBody"]["content"][JSON_MEDIA_TYPE]["schema"]["$ref"]).removeprefix(SCHEMA_PREFIX)


def build_example_request(path: str, operation: Json) -> str:
    """Return a curl command for an operation."""
    query = {}
    for parameter in operation["parameters"]:
        name, example = parameter["name"], parameter.get("example", parameter["schema"].get("examples", [""])[0])
        if parameter["in"] == "path":
            path = path.replace(f"{{{name}}}", example)
        elif parameter["required"] or "example" in parameter or (name == "account" and example):
            query[name] = example
    command = f'curl "$URL{path}{"?" if query else ""}{urlencode(query, doseq=True, safe=":")}"'
    if "requestBody" not in operation:
        return command
    return f"{command} \\\n  --json '{json.dumps(operation['requestBody']['content'][JSON_MEDIA_TYPE]['example'])}'"


def _render_fields(schema: Json) -> str:
    return f"<table>{''.join(_field_rows(schema, marks_required=schema.get('additionalProperties') is False))}</table>"


def _field_rows(schema: Json, *, marks_required: bool) -> Iterable[str]:
    """Return one table row per field. The fields of a request start with the id and the required fields."""
    required = schema["required"] if marks_required else ()
    fields = sorted(schema["properties"].items(), key=lambda field: (field[0] != "id", field[0] not in required))
    return (_render_row(name, field, field["description"], name in required) for name, field in fields)


def _render_row(name: str, schema: Json, description: str, is_required: bool, location: str = "") -> str:
    notes = [_describe_type(schema), location, "<em>required</em>" if is_required else ""]
    if schema.get("default"):
        notes.append(f"default {schema['default']}")
    label = f"<code>{name}</code><small>{', '.join(filter(None, notes))}</small>"
    return f"<tr><td>{label}</td><td>{_text(description)}</td></tr>"


def _describe_type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].removeprefix(SCHEMA_PREFIX)
        return f'<a href="#{name}">{name}</a>'
    if "anyOf" in schema:
        return " or ".join(sorted(map(_describe_type, schema["anyOf"]), key="null".__eq__))
    if "items" in schema:
        return f"list of {_describe_type(schema['items'])}"
    if "enum" in schema:
        return " | ".join(schema["enum"])
    pattern = schema.get("pattern", "")
    formats = {
        "id": UUID_PATTERN in pattern,
        "amount": AMOUNT_PATTERN in pattern,
        "time": schema.get("format") == "date-time",
        "date": schema.get("format") == "date",
    }
    return next((name for name, matches in formats.items() if matches), str(schema["type"]))


def _text(markdown: str) -> str:
    """Convert a description to HTML. Descriptions use no Markdown except for code spans."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(markdown))
