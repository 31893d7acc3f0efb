"""Combines the split advice of several groups, each of which knows only the conditions on its own accounts."""

from collections.abc import Sequence
from typing import Final

from postingengine.v1.admin_service_pb2 import GroupHeat

SPLIT_OBJECTION: Final = "conditions test accounts with its code, and would fail after a split"


def withdraw_advice_for_tested_codes(reports: Sequence[GroupHeat]) -> None:
    """Change the reports so that none advises splitting an account whose code conditions test in any group."""
    tested_codes = {code for report in reports for code in report.tested_codes}
    for report in reports:
        for account in report.accounts:
            if account.split_advised and account.code in tested_codes:
                account.split_advised, account.reason = False, f"leave it: {SPLIT_OBJECTION}"
