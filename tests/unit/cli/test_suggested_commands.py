"""Tests that every command suggested in a message uses subcommands, options and arguments that exist."""

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from cli.main import COMMANDS, posting_engine
from tests.support.cli import cluster_states as states
from tests.support.manual.runbook import COMMAND, ROOT, alarms_told

FOLDERS = ("cli", "engine", "router", "operations", "apps", "bench/commands", "bench/harness", "chaos")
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
        found |= dict.fromkeys(COMMAND.findall(alarm), "docs/reference/runbook.md")
    return found


NAMED = named()


@pytest.mark.parametrize("words", sorted(NAMED))
def test_every_command_suggested_in_a_message_parses(words: str) -> None:
    command, context, left = (
        posting_engine,
        click.Context(posting_engine, **posting_engine.context_settings),
        shlex.split(words),
    )
    while isinstance(command, click.Group) and left[:1] != ["--help"]:
        if command.invoke_without_command and (not left or left[0].startswith("-")):
            break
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


OF_OPERATORS = ("cli.admin.", "cli.cluster.", "cli.backups.", "cli.security.", "cli.day.day")
ASK_NO_CLUSTER = {"init", "node", "router", "warm-up", "errors", "shrink", "repair-cold"}


def test_operator_test_scenarios_cover_every_command_with_valid_arguments(tmp_path: Path) -> None:
    """A mistake in them would pass there for a refusal that says why."""
    for name in ("none", "nowhere"):
        (tmp_path / name).mkdir()
    (tmp_path / "cluster.yml").touch()
    context, reached = click.Context(posting_engine, **posting_engine.context_settings), set[click.Command]()
    for words in states.COMMANDS:
        command, left = posting_engine, states.arguments_of(words, tmp_path)
        while isinstance(command, click.Group) and not left[0].startswith("-"):
            command = command.get_command(context, left.pop(0))
        command.make_context(words, left)
        reached.add(command)
    for name in {name for name, (module, _) in COMMANDS.items() if module.startswith(OF_OPERATORS)} - ASK_NO_CLUSTER:
        command = posting_engine.get_command(context, name)
        assert {*getattr(command, "commands", {name: command}).values()} <= reached, name


def test_every_runbook_entry_is_exercised_by_a_test() -> None:
    calls = (re.findall(r"advised\(([^)]*)\)", one.read_text()) for one in (ROOT / "tests").rglob("test_*.py"))
    assert set(alarms_told()) == {name for found in calls for name in re.findall(r'"(\w+)"', " ".join(found))}


def test_runbook_has_an_entry_for_every_alert() -> None:
    rules = (ROOT / "monitoring/alerts.yml").read_text()
    assert set(alarms_told()) == set(re.findall(r"alert: PostingEngine(\w+)", rules))
