"""An employer that runs payrolls in a cluster of two groups."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from apps.jobs.bulk_poster import JobPace
from apps.jobs.runs import runner
from cli.main import posting_engine
from operations.common.values import id_text
from postingengine import AsyncClient
from tests.support.clusters.running_cluster import Running


async def said(cluster: Running, *job: str) -> str:
    """Run a job; raises what ends it."""
    asked = ["job", "run", *job, "--server", cluster.node.address]
    done = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
    if done.exception:
        raise done.exception
    return done.output


class Payer:
    """An employer with three people, in two groups."""

    def __init__(self, cluster: Running, folder: Path) -> None:
        self.cluster, self._file = cluster, folder / "pay.csv"
        self.account, first, self.other = cluster.accounts(0, 3)
        self.people = [first, *cluster.accounts(1, 2)]

    async def pay(self, lines: str, days: int, *more: str) -> str:
        """lines: such as `0:5 1:6`, who gets how much. days: from today."""
        rows = (f"{id_text(self.people[int(line[0])])},{line[2:]}" for line in lines.split())
        self._file.write_text("\n".join(["account,amount", *rows]))
        day = str(datetime.now(UTC).date() + timedelta(days=days))
        return await said(
            self.cluster, "payroll", str(self._file), "--from", id_text(self.account), "--day", day, *more
        )

    async def die(self, posts: int, lines: str, days: int, *more: str) -> None:
        """Die once so many were answered."""
        post_batch, left = AsyncClient.post_batch, [1] * posts

        async def post(client: AsyncClient, *batch: Any, **given: Any) -> Any:
            answer = await post_batch(client, *batch, **given)
            left.pop()
            if not left:
                raise RuntimeError
            return answer

        with pytest.MonkeyPatch.context() as dying:
            dying.setattr(runner, "JobPace", lambda **_: JobPace(batch_transfers=1, in_flight_batches=1))
            dying.setattr(AsyncClient, "post_batch", post)
            with pytest.raises(ExceptionGroup):
                await self.pay(lines, days, *more)

    async def held(self) -> list[int]:
        return [await self.cluster.balance(account) // 100 for account in self.people]
