"""The report has an explanation for every built-in fault, and names only refusals that exist."""

import random
import re
from pathlib import Path
from unittest.mock import Mock

import chaos.judge
from chaos.commands.cluster import SupervisedCluster
from chaos.fault_injection.bad_machine import disk_and_clock_faults
from chaos.fault_injection.delays import delay_faults
from chaos.fault_injection.folders import folder_faults
from chaos.fault_injection.kinds import FAULT_KINDS
from chaos.fault_injection.overload import build_overload_fault
from chaos.fault_injection.processes import group_faults, process_faults
from chaos.judge.outcomes import ORIGINAL_REFUSAL_CHECKS
from chaos.report.explanations import FAULT_EXPLANATIONS, REFUSAL_EXPLANATIONS, explain_refusal
from postingengine import Outcome
from postingengine.results import TOOK_EFFECT_MAX


def test_chaos_report_has_an_explanation_for_every_built_in_fault_type(tmp_path: Path) -> None:
    node, rng = "node 0/a", random.Random(1)
    faults = [
        *process_faults(Mock(return_value=[node])),
        *group_faults(Mock(return_value=[node])),
        build_overload_fault(Mock(), "CHAOS", rng),
        *folder_faults({node: tmp_path}, Mock(), Mock(), rng),
        *delay_faults(Mock(hosts=[node]), rng),
        *disk_and_clock_faults({node: Mock()}, Mock(), rng),
        SupervisedCluster.build_restart_fault(Mock()),
    ]
    assert {fault.kind for fault in faults} == FAULT_EXPLANATIONS.keys() == FAULT_KINDS.keys()


def test_chaos_report_explains_only_real_refusal_codes_including_all_reservation_refusals() -> None:
    assert ORIGINAL_REFUSAL_CHECKS.keys() <= REFUSAL_EXPLANATIONS.keys() <= Outcome.__members__.keys()


def test_chaos_report_disowns_no_refusal_that_the_judge_names() -> None:
    sources = [path.read_text() for path in Path(chaos.judge.__file__).parent.rglob("*.py")]
    names = {name for source in sources for name in re.findall(r'"([A-Z_]+)"', source)} & Outcome.__members__.keys()
    refusals = {name for name in names - {"CHAIN_FAILED"} if Outcome[name] > TOOK_EFFECT_MAX}
    assert "CONDITION_FAILED" in refusals
    assert [name for name in refusals if "should not cause" in explain_refusal(name)] == []


def test_chaos_report_explains_unlisted_refusal_codes_by_their_category() -> None:
    assert "reuses ids" in explain_refusal("ID_REUSED_WITH_DIFFERENT_AMOUNT")
    assert "outside the run" in explain_refusal("DEBIT_ACCOUNT_CLOSED")
    assert "posting-engine errors" in explain_refusal("DAY_CLOSED")
