"""Tests that every command and option has help text, and that usage errors produce a one-sentence message."""

import functools
import json
import re
import sys
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from apps.matching.matcher import MatchState
from cli.main import COMMANDS, posting_engine
from engine.exit_codes import ExitCode


def commands(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from commands(below, (*path, name))


ALL = list(commands(posting_engine))


@functools.cache
def help_at_80_columns(*path: str) -> str:
    """Return a command's help as an 80-column terminal shows it, where click leaves a margin of two columns."""
    return CliRunner().invoke(posting_engine, [*path, "--help"], terminal_width=78).output


@pytest.mark.parametrize(("path", "command"), ALL, ids=[" ".join(path) for path, _ in ALL])
def test_a_command_and_each_of_its_options_has_help(path: tuple[str, ...], command: click.Command) -> None:
    shown = CliRunner().invoke(posting_engine, [*path, "--help"])
    assert shown.exit_code == 0
    assert command.help
    for parameter in command.params:
        if isinstance(parameter, click.Option) and not parameter.hidden:
            assert parameter.help, f"{parameter.name} has no help"


@pytest.mark.parametrize(("path", "command"), ALL[1:], ids=[" ".join(path) for path, _ in ALL[1:]])
def test_each_command_summary_fits_untruncated_on_one_80_column_help_line(
    path: tuple[str, ...], command: click.Command
) -> None:
    summary = command.get_short_help_str(limit=sys.maxsize)
    assert len(summary) <= 55, summary
    lines = help_at_80_columns(*path[:-1]).splitlines()
    (row,) = (line for line in lines if line.endswith(f"  {summary}"))
    assert path[-1] in row.removesuffix(summary).replace(",", " ").split()
    assert len(row) <= 80


def test_the_main_help_groups_the_commands_by_task() -> None:
    sections = dict(re.findall(r"^(\w[\w ]+):\n((?:  .*\n)+)", help_at_80_columns(), re.MULTILINE))
    del sections["Options"]
    listed = {task: re.findall(r"^  ([\w-]+)", rows, re.MULTILINE) for task, rows in sections.items()}
    assert listed["Backup and recovery"] == ["backup", "restore", "standby", "promote"]
    assert [name for names in listed.values() for name in names] == list(COMMANDS)


@pytest.mark.parametrize(
    ("alias", "name"), [("reservations", "holds"), ("pending", "open"), ("set-voters", "replicas")]
)
def test_command_alias_resolves_to_the_same_command_and_is_listed_next_to_it_in_help(alias: str, name: str) -> None:
    by_path = dict(ALL)
    assert by_path[alias,] is by_path[name,]
    assert help_at_80_columns(alias).startswith(f"Usage: posting-engine {alias} [OPTIONS]")
    assert f"  {name}, {alias}  " in help_at_80_columns()


def test_match_help_explains_every_match_state() -> None:
    shown = CliRunner().invoke(posting_engine, ["match", "files", "--help"]).output.splitlines()
    for state in MatchState:
        assert [line for line in shown if line.startswith(f"    {state.value}  ")], state


def test_all_required_commands_are_registered() -> None:
    wanted = "up node router init accounts post balance statement describe audit verify ledgers open import demo errors"
    assert set(wanted.split()) <= set(COMMANDS)


READING = (
    "ledgers",
    "accounts show",
    "accounts list",
    "transfer",
    "transfers",
    "holds",
    "day list",
    "day report",
    "balance",
    "statement",
    "events",
    "subscriptions list",
    "relay compare",
    "relay dead",
    "open",
    "describe",
    "hot",
    "groups list",
    "groups advise",
    "audit",
    "match files",
    "verify",
    "errors",
)


@pytest.mark.parametrize("name", READING)
def test_read_commands_have_a_json_option(name: str) -> None:
    (command,) = (command for path, command in ALL if " ".join(path) == name)
    assert "--json" in {text for parameter in command.params for text in parameter.opts}


def test_errors_command_describes_every_outcome_fault_and_exit_code() -> None:
    shown = CliRunner().invoke(posting_engine, ["errors", "--json"])
    tables = json.loads(shown.output)
    assert set(tables) == {"outcomes", "faults", "exit-codes"}
    for rows in tables.values():
        for row in rows:
            name = row.get("name") or row["reason"]
            assert row["meaning"].lower() != f"{name.replace('_', ' ').lower()}.", f"{name} has no sentence of its own"


@pytest.mark.parametrize(("typed", "meant"), [(["blance"], "balance"), (["accounts", "creat"], "create")])
def test_misspelled_command_gets_a_did_you_mean_suggestion(typed: list[str], meant: str) -> None:
    told = CliRunner().invoke(posting_engine, typed)
    assert told.exit_code == ExitCode.USAGE
    assert "Did you mean" in told.output
    assert repr(meant) in told.output


@pytest.mark.parametrize(
    ("typed", "advice"), [(["status"], "posting-engine describe"), (["freeze", "name:a"], "update ACCOUNT --freeze")]
)
def test_expected_but_unknown_command_points_to_the_real_command(typed: list[str], advice: str) -> None:
    result = CliRunner().invoke(posting_engine, typed)
    assert result.exit_code == ExitCode.USAGE
    assert advice in result.output


@pytest.mark.parametrize(
    ("option", "told"),
    [
        (["--server", "tcp://127.0.0.1:7000"], "leave out the scheme"),
        (["--server", "127.0.0.1"], "is not host:port"),
        (["--deadline", "nan"], "must be above 0"),
        (["--deadline", "-1"], "must be above 0"),
    ],
)
def test_invalid_option_value_is_a_usage_error(option: list[str], told: str) -> None:
    done = CliRunner().invoke(posting_engine, ["balance", "name:a", *option])
    assert done.exit_code == ExitCode.USAGE
    assert told in done.output


def test_errors_command_lists_each_error_reason_once():
    faults = json.loads(CliRunner().invoke(posting_engine, ["errors", "faults", "--json"]).output)["faults"]
    assert len(faults) == len({fault["reason"] for fault in faults})
