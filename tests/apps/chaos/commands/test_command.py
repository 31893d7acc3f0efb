"""Tests that `posting-engine chaos judge` writes a report and has a distinct exit code for each result."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from chaos.history import (
    POST,
    REMARK,
    STATEMENT,
    UNREPAIRED,
    HistoryWriter,
    LegResult,
    RecordedLeg,
    RecordedStatementLine,
    RunAccount,
)
from chaos.judge import Promise
from cli.main import posting_engine
from engine.exit_codes import EngineStopped, ExitCode

LEG = RecordedLeg("01" * 16, "POST", "a", "b", 5)
BOOKED = 17


def history(path: Path, *, amount: int = 5, is_answered: bool = True) -> Path:
    """Write a run of one payment, whose credit's statement has this amount."""
    with HistoryWriter(path) as writer:
        accounts = {name: RunAccount(name * 32) for name in "ab"}
        writer.write_header("r", accounts, began_at="2026-01-31T12:00:00+00:00", ledger=7)
        number = writer.write_request(10, POST, "payments", legs=[LEG])
        if is_answered:
            writer.write_response(number, 20, [LegResult("POSTED", BOOKED, 0, 4, False)])
        writer.write_note(25, "<b>killed</b>")
        for name, side, moved, sign in (("a", "DEBIT", 5, -1), ("b", "CREDIT", amount, 1)):
            number = writer.write_request(30, STATEMENT, "last look", names=[name])
            writer.write_page(number, [RecordedStatementLine(LEG.id, side, moved, sign * moved, BOOKED, 0, 4)])
            writer.write_response(number, 40, 1)
    return path


def judged(path: Path, *options: str) -> Result:
    return CliRunner().invoke(posting_engine, ["chaos", "judge", str(path), *options])


def test_history_without_violations_prints_passed_and_exits_zero(tmp_path: Path) -> None:
    done = judged(history(tmp_path / "run.jsonl"))
    assert done.exit_code == 0, done.output
    assert done.output.splitlines()[-1] == "PASSED"


def test_chaos_checker_exits_with_failure_if_the_history_shows_money_being_created(tmp_path: Path) -> None:
    done = judged(history(tmp_path / "run.jsonl", amount=6))
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.CHECK_FAILED
    assert "BROKEN 1 times: money is neither created nor lost" in done.output
    assert done.output.splitlines()[-1] == "BROKEN"


def test_chaos_verdict_is_unknown_if_a_call_never_got_a_response(tmp_path: Path) -> None:
    done = judged(history(tmp_path / "run.jsonl", is_answered=False))
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.INCOMPLETE
    assert done.output.splitlines()[-1] == "UNKNOWN"


def test_reports_are_written_next_to_the_history_with_notes_html_escaped(tmp_path: Path) -> None:
    done = judged(history(tmp_path / "run.jsonl"), "--json")
    told = json.loads((tmp_path / "run.json").read_text())
    assert told == json.loads(done.output)
    assert (told["verdict"], told["posted"], told["faults"][0]["note"]) == ("PASSED", 1, "<b>killed</b>")
    page = (tmp_path / "run.html").read_text()
    assert "&lt;b&gt;killed&lt;/b&gt;" in page
    assert "<b>killed" not in page


def test_report_counts_faults_by_kind_and_lists_unrepaired_ones(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    with HistoryWriter.reopen(path)[0] as writer:
        for at_ns, text, kind in (
            (50, "kill node 0/a", "kill"),
            (51, "freeze router 0", "freeze"),
            (52, "kill node 0/b", "kill"),
            (53, "set the clock of node 0/c: +5 s", REMARK),
            (54, "kill node 0/b: nobody leads group 0", UNREPAIRED),
        ):
            writer.write_note(at_ns, text, kind)
    told = judged(path)
    assert "4 faults noted" in told.output  # one by hand
    assert "  kill: 2, 0 hit" in told.output
    assert "not as planned: kill node 0/b: nobody leads group 0" in told.output
    assert "+5 s" not in told.output


def test_report_never_overwrites_the_history_file(tmp_path: Path) -> None:
    path = history(tmp_path / "run.json")
    before = path.read_bytes()
    assert judged(path).exit_code == 0
    assert path.read_bytes() == before
    assert judged(path).exit_code == 0


def test_invalid_history_file_is_a_usage_error(tmp_path: Path) -> None:
    path = tmp_path / "other"
    path.write_text("hello\n")
    done = judged(path)
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.USAGE


def test_chaos_start_refuses_a_non_empty_folder(tmp_path: Path) -> None:
    (tmp_path / "ledger").mkdir()
    (tmp_path / "ledger" / "cluster.yml").write_text("somebody's\n")
    options = ["--start", str(tmp_path / "ledger"), "--history", str(tmp_path / "run.jsonl")]
    done = CliRunner().invoke(posting_engine, ["chaos", *options])
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.USAGE
    assert [one.name for one in (tmp_path / "ledger").iterdir()] == ["cluster.yml"]


def test_history_path_in_a_missing_folder_is_a_usage_error(tmp_path: Path) -> None:
    done = CliRunner().invoke(posting_engine, ["chaos", "--history", str(tmp_path / "none" / "run.jsonl")])
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.USAGE


def test_chaos_report_measures_latency_from_the_first_attempt_and_links_it_to_manual_faults(tmp_path: Path) -> None:
    path, second_ns = tmp_path / "run.jsonl", 10**9
    with HistoryWriter(path) as writer:
        writer.write_header("r", {name: RunAccount(name * 32) for name in "ab"}, began_at="", ledger=7)
        writer.write_response(
            writer.write_request(second_ns, POST, "payments", legs=[LEG]),
            second_ns,
            [LegResult("POSTED", 1, 0, 1, False)],
        )
        writer.write_note(second_ns, "killed everything")
        other = LEG._replace(id="02" * 16)
        writer.write_failure(
            writer.write_request(2 * second_ns - 1, POST, "payments", legs=[other]), 5 * second_ns, "late", unknown=True
        )
        writer.write_load_end(5 * second_ns)
        again = writer.write_request(6 * second_ns, POST, "last look", legs=[other])
        writer.write_response(again, 12 * second_ns, [LegResult("POSTED", 2, 0, 2, False)])
    told = json.loads(judged(path, "--json").stdout)
    assert (told["worst_s"], told["longest_gap_s"]) == (10.0, 3.0)
    assert (told["faults"][0]["under_way"], told["faults"][0]["longest_wait_s"]) == (1, 10.0)


def test_chaos_fault_injection_option_requires_a_locally_running_cluster(tmp_path: Path) -> None:
    done = CliRunner().invoke(posting_engine, ["chaos", "--break", "--folder", str(tmp_path)])
    assert isinstance(done.exception, EngineStopped)
    assert done.exception.code is ExitCode.USAGE


def test_call_without_a_response_is_not_printed_as_infinite_latency(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    with HistoryWriter.reopen(path)[0] as writer:
        writer.write_request(50, POST, "payments", legs=[LEG._replace(id="02" * 16)])
        writer.write_note(51, "kill node 0/a", "kill")
    told = judged(path).output
    assert "unanswered while the run lasted (worst)" in told
    assert "inf" not in told


def test_malformed_note_is_reported_without_failing_the_check(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    with path.open("a") as file:
        file.write("killed a\n")
    done = judged(path)
    assert done.exit_code == 0, done.output
    assert "skipped line 11, 'killed a'" in done.output


def test_ctrl_c_before_the_load_exits_incomplete_with_a_short_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stopped(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("operations.common.target.ClusterTarget.connect", stopped)
    done = CliRunner().invoke(posting_engine, ["chaos", "--history", str(tmp_path / "run.jsonl")])
    assert isinstance(done.exception, EngineStopped)
    assert (done.exception.code, str(done.exception)) == (
        ExitCode.INCOMPLETE,
        "the chaos run was stopped: no load had begun",
    )


def test_chaos_report_computes_the_median_of_two_latencies_as_their_mean(tmp_path: Path) -> None:
    path, second_ns = tmp_path / "run.jsonl", 10**9
    with HistoryWriter(path) as writer:
        writer.write_header("r", {name: RunAccount(name * 32) for name in "ab"}, began_at="", ledger=7)
        for position, (sent_s, wait_s) in enumerate([(10, 1), (20, 3)], 1):
            number = writer.write_request(
                sent_s * second_ns, POST, "payments", legs=[LEG._replace(id=f"0{position}" * 16)]
            )
            writer.write_note(sent_s * second_ns, "kill node 0/a", "kill")
            writer.write_response(
                number, (sent_s + wait_s) * second_ns, [LegResult("POSTED", position, 0, position, False)]
            )
    report = judged(path).output
    assert "answered after 2000.0 ms (median)" in report
    assert "longest wait after a fault: 2.000 s (median), 3.000 s (worst)" in report


def promise_statuses(path: Path) -> dict[str, str]:
    statuses: dict[str, str] = json.loads(judged(path, "--json").stdout)["promises"]
    return statuses


def test_chaos_report_lists_every_guarantee_and_marks_none_as_upheld_without_evidence(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    statuses, lines = promise_statuses(path), [" ".join(line.split()) for line in judged(path).output.splitlines()]
    assert {name for name, status in statuses.items() if status != "kept"} == {"SUMS", "HOLD", "READ", "PAST", "TOLD"}
    assert set(statuses.values()) == {"kept", "not checked"}
    for promise in Promise:
        assert f"{statuses[promise.name]} {promise}" in lines


def test_chaos_report_lists_a_violated_guarantee_as_broken(tmp_path: Path) -> None:
    assert promise_statuses(history(tmp_path / "run.jsonl", amount=6))["MONEY"] == "broken"


def test_chaos_report_marks_no_guarantee_as_upheld_if_the_history_file_is_corrupt(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    with path.open("a") as file:
        file.write('{"n":9,"at"\n')
    statuses = promise_statuses(path)
    assert (statuses["ONCE"], statuses["ORDER"]) == ("partly checked", "not checked")
    assert "kept" not in statuses.values()


def test_chaos_text_and_html_reports_explain_injected_faults_and_refusal_codes(tmp_path: Path) -> None:
    path = history(tmp_path / "run.jsonl")
    with HistoryWriter.reopen(path)[0] as writer:
        chain = writer.write_request(50, POST, "chains", legs=[LEG._replace(id=digit * 32) for digit in "23"])
        writer.write_response(
            chain, 60, [LegResult(name, 18, 0, None, False) for name in ("CHAIN_FAILED", "INSUFFICIENT_FUNDS")]
        )
        writer.write_note(70, "mute node 0/a", "mute")
    for report in (judged(path).output, (tmp_path / "run.html").read_text()):
        assert "INSUFFICIENT_FUNDS: 1. The wallet had too little available." in report
        assert "outgoing traffic was held back" in report
        assert "your own --fault command or note" in report
    assert json.loads((tmp_path / "run.json").read_text())["refusals"] == {"INSUFFICIENT_FUNDS": 1}


def test_chaos_prints_the_html_report_path_before_the_verdict(tmp_path: Path) -> None:
    lines = judged(history(tmp_path / "run.jsonl")).stdout.splitlines()
    assert lines[-2:] == [f"report with a timeline: {tmp_path / 'run.html'}", "PASSED"]


def test_chaos_prints_no_report_path_if_the_html_report_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "run.html").mkdir()
    result = judged(history(tmp_path / "run.jsonl"))
    assert "the report could not be written" in result.stderr
    assert "run.html" not in result.stdout


@pytest.mark.parametrize(
    ("kinds", "caveat"),
    [
        ([], "no fault was injected"),
        (["restart all"], "the only fault was a graceful restart"),
        (["restart all", "kill"], ""),
    ],
)
def test_chaos_pass_verdict_carries_a_caveat_if_no_fault_was_injected(tmp_path, kinds, caveat):
    path = history(tmp_path / "run.jsonl")
    header, *lines = (line for line in map(json.loads, path.read_text().splitlines()) if "note" not in line)
    lines = [header | {"faults": ["kill", "restart all"]}, *lines, *({"note": kind, "kind": kind} for kind in kinds)]
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    result, report = judged(path), json.loads((tmp_path / "run.json").read_text())
    assert (result.exit_code, report["verdict"], report["caveat"]) == (0, "PASSED", caveat)
    assert result.stdout.splitlines()[-1].partition(":")[0] == (f"PASSED, but {caveat}" if caveat else "PASSED")
    assert ("not injected before the load ended: kill" in result.stdout) == bool(caveat)


def test_chaos_report_labels_each_fault_with_its_duration_recovery_time_and_longest_call_latency(tmp_path):
    path, second_ns, fault = history(tmp_path / "run.jsonl"), 10**9, "slow the disk of node 0/a"
    with HistoryWriter.reopen(path)[0] as writer:
        writer.write_note(10 * second_ns, fault, "slow the disk of")
        writer.write_note(11 * second_ns, "kill node 1/a", "kill")
        for at_s, remark in ((10, "by 200 ms"), (15, "undone"), (17, "recovered")):
            writer.write_note(at_s * second_ns, f"{fault}: {remark}", REMARK)
        for sent_s, answered_s in ((14, 17), (18, 29)):
            number = writer.write_request(
                sent_s * second_ns, POST, "payments", legs=[LEG._replace(id=f"{sent_s}" * 16)]
            )
            writer.write_response(number, answered_s * second_ns, [LegResult("POSTED", sent_s, 0, sent_s, False)])
    for report in (judged(path).output, (tmp_path / "run.html").read_text().rpartition("</svg>")[0]):
        assert f"{fault} (by 200 ms): lasted 5.0 s, recovery 2.0 s, longest wait 3.00 s" in report
        assert "kill node 1/a: longest wait 0.00 s" in report


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--start new --faults kill,slow", "'slow' is not a fault; choose from kill,"),
        ("--break --faults disk", "slow-disk needs simulated hosts"),
        ("--faults kill", "add --start FOLDER or --break"),
        ("--break --groups 3", "add --start FOLDER"),
        ("--port 21000", "add --start FOLDER"),
        ("--start new --fault hung-disk", "use --faults hung-disk"),
    ],
)
def test_chaos_command_rejects_invalid_fault_options_before_starting_anything(tmp_path, monkeypatch, options, advice):
    monkeypatch.chdir(tmp_path)
    error = CliRunner().invoke(posting_engine, ["chaos", *options.split()]).exception
    assert error.code is ExitCode.USAGE
    assert advice in str(error)
    assert not list(tmp_path.iterdir())
