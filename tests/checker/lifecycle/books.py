"""Changes the period lock and the chart of accounts, and checks that both survive the changes to the cluster."""

from collections import Counter
from datetime import date, timedelta

from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.chart_pb2 import ChartCode
from postingengine.v1.totals_pb2 import GetTotalsRequest
from tests.checker.caller import call
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import LedgerModel
from tests.checker.period_locks import FIRST_UNLOCKABLE_DAY
from tests.checker.violations import require_equal
from tests.equality.play import DATE, code_of, id_of

TYPES = ("asset", "liability", "equity", "income", "expense", "")
SUMS = dict(zip(TYPES, ("assets", "liabilities", "equity", "income", "expenses", "unclassified"), strict=True))


class BookChecker:
    """The accountant of one cluster."""

    def __init__(self, cluster: Deployment) -> None:
        self._cluster, self._locked_through, self._chart = cluster, "", list[ChartCode]()

    async def change(self, days_ago: int, model: LedgerModel, router: str) -> None:
        """Move the lock, and give the accounts' codes other types."""
        last_day = date.fromisoformat(DATE) - timedelta(days_ago)
        self._locked_through = str(last_day) if days_ago else ""
        codes = sorted(set(map(code_of, model.labels)))
        self._chart = [ChartCode(code=code, type=TYPES[(code + days_ago) % len(TYPES)]) for code in codes]
        changes = [admin.UnlockPeriodRequest(date=FIRST_UNLOCKABLE_DAY), admin.SetChartRequest(chart=self._chart)]
        for change in changes + [admin.LockPeriodRequest(date=str(last_day))] * bool(days_ago):
            while (await call(self._cluster, router, change)).settings.unreachable:
                await self._cluster.wait_until(self._cluster.loop.time() + 1.0)

    async def check(self, model: LedgerModel, router: str) -> None:
        """Raise `Violation` unless every group has the last settings, and the statements agree with the model."""
        if not self._chart:
            return
        settings = (await call(self._cluster, router, admin.ReadBookSettingsRequest())).settings
        types = {entry.code: entry.type for entry in self._chart}
        require_equal("lock", (settings.locked_through, list(settings.unreachable)), (self._locked_through, []))
        require_equal("chart", {entry.code: entry.type for entry in settings.chart}, types)
        expected = Counter[tuple[int, str]]()
        for name in model.labels:
            account, section = model.ledger.accounts[id_of(name)], types.get(code_of(name), "")
            balance = account.credits.posted - account.debits.posted
            if section in ("asset", "liability"):
                section = "asset" if balance < 0 else "liability"
            expected[account.ledger, SUMS[section]] += -balance if section in ("asset", "expense") else balance
        observed = {
            (statements.ledger.ledger, field): amount
            for statements in (
                await call(self._cluster, router, GetTotalsRequest(with_statements=True, from_time=1))
            ).statements
            for field in SUMS.values()
            if (amount := int(getattr(statements, field)))
        }
        require_equal("financial statements", observed, {key: amount for key, amount in expected.items() if amount})
