"""Markdown formatting and docstring lookup that the page generators share."""

import ast
import contextlib
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


def escape_prose(text: str) -> str:
    """Escape the characters that would start HTML or a link, except inside code spans and indented code."""
    parts = re.split(r"(`[^`]*`|^    .*$)", text, flags=re.MULTILINE)
    parts[::2] = (part.replace("<", "&lt;").replace("[", r"\[") for part in parts[::2])
    return "".join(parts)


def format_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table, or an empty string if there are no rows."""
    lines = [" | ".join(escape_prose(" ".join(str(cell).split())).replace("|", r"\|") for cell in row) for row in rows]
    if not lines:
        return ""
    return "\n".join(f"| {line} |" for line in (" | ".join(columns), " | ".join("---" for _ in columns), *lines))


def format_code(text: str, language: str = "text") -> str:
    """Return a fenced code block."""
    return f"```{language}\n{text.strip()}\n```"


def read_attribute_docs(owner: type) -> dict[str, str]:
    """Return the docstrings that follow the attributes of a class and its bases. Python discards them at run time."""
    docs: dict[str, str] = {}
    for base in reversed(owner.__mro__):
        if base.__module__.startswith(("engine.", "postingengine.")):
            # A class that is built at run time has no source, and one that sets `__module__` gets another file's lines.
            with contextlib.suppress(OSError, SyntaxError):
                (definition,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
                docs |= read_assignment_docs(getattr(definition, "body", []))
    return docs


def read_assignment_docs(statements: Sequence[ast.stmt]) -> dict[str, str]:
    """Return the docstring of each name that these statements assign, or an empty string if it has none."""
    docs = {}
    for statement, following in itertools.pairwise([*statements, None]):
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                match following:
                    case ast.Expr(value=ast.Constant(value=str(text))):
                        docs[name] = inspect.cleandoc(text)
                    case _:
                        docs[name] = ""
    return {name: text for name, text in docs.items() if not name.startswith("_")}
