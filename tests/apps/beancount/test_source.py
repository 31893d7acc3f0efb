"""Tests that `import` supports Beancount's plug-ins and included files, in any locale."""

from pathlib import Path

import pytest

from apps.beancount.source import read_source
from engine.exit_codes import EngineStopped, ExitCode
from tests.support.apps.beancount_program import needs_beancount

pytestmark = needs_beancount

LEDGER = """
2024-01-01 open Assets:Bank
2024-01-01 open Equity:Opening
2024-01-02 * "Caf\u00e9" "\u00d6l"
  Assets:Bank  10 EUR
  Equity:Opening
"""
PLUGIN = """
__plugins__ = ["doubled"]

def doubled(entries, options):
    print("this is no JSON")
    return entries + entries[-1:], []
"""


def write(folder: Path, name: str, text: str) -> Path:
    path = folder / name
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.long
def test_beancount_import_runs_a_plugin_from_the_python_path_even_if_it_prints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, "my_doubling_plugin.py", PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    source = read_source(write(tmp_path, "my.beancount", 'plugin "my_doubling_plugin"\n' + LEDGER))
    assert len(source.transactions) == 2
    assert source.balances[("Assets:Bank", "EUR")] == 20


def test_non_ascii_payee_and_narration_survive_the_c_locale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}.items():
        monkeypatch.setenv(name, value)
    (transaction,) = read_source(write(tmp_path, "my.beancount", LEDGER)).transactions
    assert (transaction.payee, transaction.narration) == ("Caf\u00e9", "\u00d6l")


def test_an_error_in_an_included_file_names_that_file(tmp_path: Path) -> None:
    included = write(tmp_path, "part.beancount", LEDGER.replace("  Assets:Bank", "  Assets:Nowhere"))
    with pytest.raises(EngineStopped, match=f"{included}, line 4: Invalid reference to unknown account") as refused:
        read_source(write(tmp_path, "my.beancount", 'include "part.beancount"\n'))
    assert refused.value.code == ExitCode.CHECK_FAILED


def test_error_in_the_main_file_gives_only_the_line_number(tmp_path: Path) -> None:
    with pytest.raises(EngineStopped, match="correct them first: line 4: "):
        read_source(write(tmp_path, "my.beancount", LEDGER.replace("  Assets:Bank", "  Assets:Nowhere")))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_with_a_byte_order_mark_is_rejected_with_advice(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "my.beancount"
    path.write_text(LEDGER.lstrip(), encoding=encoding)
    with pytest.raises(EngineStopped, match=r"begins with a byte-order mark, .* save it as UTF-8 without one"):
        read_source(path)
