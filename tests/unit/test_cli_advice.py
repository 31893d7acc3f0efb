"""Every command that a sentence names can be given as it stands there: its words, options and arguments exist."""

import ast
import re
import shlex
from collections.abc import Iterator

import click
import pytest

from cli.main import posting_engine
from tests.night import COMMAND, ROOT, alarms_told

FOLDERS = ("cli", "engine", "router", "matching", "jobs", "chaos")
VALUE = "111"
"""Stands for what is only known when the sentence is said: one word, or several."""


def texts(tree: ast.Module) -> Iterator[str]:
    """Yield each text of a module that users may read: of docstrings those of functions, as commands have them."""
    bodies = [tree.body, *(one.body for one in ast.walk(tree) if isinstance(one, ast.ClassDef))]
    for body in bodies:
        body[:] = [one for one in body if not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))]
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(one.value) if isinstance(one, ast.Constant) else VALUE for one in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def named() -> dict[str, str]:
    """Return where each command is named, by its words."""
    found = {}
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            source = path.read_text()
            if "posting-engine" in source:
                for text in texts(ast.parse(source)):
                    for words in COMMAND.findall(text):
                        found[" ".join(words.split())] = str(path.relative_to(ROOT))
    for alarm in alarms_told().values():
        found |= dict.fromkeys(COMMAND.findall(alarm), "docs/operating/faults.md")
    return found


NAMED = named()


@pytest.mark.parametrize("words", sorted(NAMED))
def test_a_command_that_is_named_can_be_given(words: str) -> None:
    command, context, left = posting_engine, click.Context(posting_engine), shlex.split(words)
    while isinstance(command, click.Group) and left[:1] != ["--help"]:
        if not left and command.invoke_without_command:
            return
        assert left, f"{NAMED[words]}: `{words}` does nothing by itself"
        found = command.get_command(context, left[0])
        assert found is not None, f"{NAMED[words]}: there is no command {left[0]}"
        command, context, left = found, click.Context(found, parent=context, info_name=left[0]), left[1:]
    try:
        command.make_context("named", [*left], parent=context.parent)
    except click.exceptions.Exit:  # of --help
        pass
    except click.BadParameter as error:
        is_missing = isinstance(error, click.MissingParameter) and VALUE not in left
        assert not is_missing, f"{NAMED[words]}: {error.format_message()}"
    except click.BadOptionUsage as error:  # `--host`, to be looked up
        assert left[-1] == error.option_name, f"{NAMED[words]}: {error.format_message()}"
    except click.UsageError as error:
        pytest.fail(f"{NAMED[words]}: {error.format_message()}")


def test_the_page_for_the_night_has_what_to_do_about_each_alarm() -> None:
    rules = (ROOT / "monitoring/alerts.yml").read_text()
    assert set(alarms_told()) == set(re.findall(r"alert: PostingEngine(\w+)", rules))
