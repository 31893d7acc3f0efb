"""Interrupts transfers at each call while a rival reuses their id, and allows no known difference from one group."""

import pytest

from tests.checker.runner import sweep
from tests.checker.scenario import parse_script

ACCOUNTS = """
groups 3
account ann home=0
account amy home=0
account bob home=1
account ben home=1
account shop home=2
"""
SCRIPTS = {
    "local": "post ann amy 5 id=t ! {action}\n& post bob ben 5 id=t @other\n& read ann",
    "split": "split shop\nuntil 11.0\npost ann shop 5 id=t ! {action}\n& post bob shop 5 id=t @other",
    "chain": "post ann shop 5 id=u + post ann amy 5 id=t ! {action}\n& post bob ben 5 id=t @other",
    "new group": "post ann amy 5 id=t ! {action}\n& grow 0\n& post bob ben 5 id=t @other",
}


@pytest.mark.long
@pytest.mark.parametrize("action", ["kill", "restart", "deliver-late"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_globally_unique_id_posts_only_once_if_reused_while_its_transfer_is_interrupted(name: str, action: str) -> None:
    script = f"unique-ids{ACCOUNTS}{SCRIPTS[name].format(action=action)}"
    for history in sweep(parse_script(script), seed=1):
        assert not (history.violation or history.known), history.format()


def test_checker_detects_a_double_posted_id_if_global_id_uniqueness_is_off() -> None:
    script = ACCOUNTS + SCRIPTS["local"].format(action="kill")
    assert any(history.violation for history in sweep(parse_script(script), seed=1))
