"""Utilities for reading the report of a closed business day."""

from datetime import date

from tests.support.clusters.running_cluster import Running
from tests.support.service.business_days import SOME_DAY

NEXT_DAY = date(2026, 1, 2)
FORMS = ((), ("--json",), ("--csv",), ("--html",))


async def reports(cluster: Running) -> list[str]:
    return [await cluster.command("day", "report", str(SOME_DAY), *form) for form in FORMS]
