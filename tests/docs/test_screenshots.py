"""Takes the manual's screenshots of the console on real clusters, and fails if the committed pictures are outdated.

Pixels differ with fonts, ports and times, so each picture carries its page's wording in a PNG text chunk, and the tests
compare that wording. `make screenshots` writes the pictures into `docs`.
"""

import os
import random
import re
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any, Final

import pytest
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from postingengine import Account, Client, Transfer, id_of_name
from postingengine.books import ChartCode
from tests.support.browser import NEEDS_CHROMIUM, Window, frozen, launch_chromium, paying, start_console
from tests.support.paths import ROOT
from tests.support.processes.backed_up_cluster import back_up
from tests.support.processes.cluster import Cluster

pytestmark = [pytest.mark.long, NEEDS_CHROMIUM]

WIDTH: Final = 1180
WORDING_KEY: Final = "Wording"
HEALTH_LABELS: Final = "nav, h1, figcaption, thead, footer"
"""Selects the texts of the health page that depend neither on timing nor on the elected leaders."""
PLOTTED_POINTS: Final = 12
"""The number of points that the chart shows before the outage, and again during it."""
CHART: Final = (
    ChartCode(100, "Cash at bank", "asset"),
    ChartCode(200, "Customer wallets", "liability"),
    ChartCode(210, "Owed to sellers", "liability"),
    ChartCode(300, "Capital", "equity"),
    ChartCode(400, "Commissions", "income"),
    ChartCode(500, "Card fees", "expense"),
)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    with launch_chromium() as browser:
        yield browser


def check_screenshot(page: Any, name: str, wording: str, last_element: str) -> None:
    """Take a picture down to the end of an element, and compare the wording with that of the committed picture."""
    path, wording = ROOT / "docs" / name, " ".join(wording.split())
    box = page.locator(last_element).first.bounding_box()
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": box["y"] + box["height"] + 14}
    picture = Image.open(BytesIO(page.screenshot(full_page=True, clip=clip)))
    if os.environ.get("RECORD_SCREENSHOTS"):
        chunks = PngInfo()
        chunks.add_text(WORDING_KEY, wording)
        picture.save(path, pnginfo=chunks, optimize=True)
    with Image.open(path) as committed:
        assert committed.info.get(WORDING_KEY) == wording, f"{name} is outdated: run `make screenshots`"


def post_two_months(client: Client) -> None:
    """Create a small marketplace, and post its capital, top-ups, sales and payouts for October and November 2025."""
    generator = random.Random(1)
    names_by_code = {
        100: ["bank"],
        200: [f"customer:{number}" for number in range(12)],
        210: [f"seller:{number}" for number in range(4)],
        300: ["capital"],
        400: ["commissions"],
        500: ["card fees"],
    }
    client.create_accounts(
        [Account(id_of_name(name), "EUR", code=code) for code, names in names_by_code.items() for name in names]
    )
    payments = [(10, "bank", "capital", 25_000_000)]
    for month in (10, 11):
        for customer in names_by_code[200]:
            top_up, seller = generator.randrange(200_000, 900_000), generator.choice(names_by_code[210])
            price = generator.randrange(20_000, top_up)
            payments += [
                (month, "bank", customer, top_up),
                (month, "card fees", "bank", top_up // 200),
                (month, customer, seller, price),
                (month, seller, "commissions", price // 20),
                (month, seller, "bank", price // 2),
            ]
    transfers = [
        Transfer(
            id_of_name(debit), id_of_name(credit), amount, "EUR", effective_at=datetime(2025, month, 14, tzinfo=UTC)
        )
        for month, debit, credit, amount in payments
    ]
    assert all(result.posted for result in client.post_batch(transfers).results())


def test_picture_of_an_outage_has_the_wording_of_the_health_page(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=3, groups=2)) as cluster:
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        back_up(cluster, tmp_path / "archive")
        with (
            paying(cluster),
            Window(chromium, start_console(cluster), viewport={"width": WIDTH, "height": 760}) as window,
        ):
            page, strip = window.page, window.page.locator("#strip")
            page.goto("/")
            window.until(f"plots[0]?.plot.data[2].filter((rate) => rate > 0).length >= {PLOTTED_POINTS}")
            window.until("plots[1].plot.data[1].at(-1) > 0")  # The latency includes posts that bypass the router.
            with frozen(cluster, cluster.replicas_of(1)):
                strip.get_by_text("Group 1 does not answer").wait_for()
                window.until(
                    f"plots[0].plot.data[2].slice(-{PLOTTED_POINTS}).every((rate) => rate === null)"
                    " && plots[0].plot.data[1].at(-1) > 0 && plots[1].plot.data[1].at(-1) > 0"
                )
                labels = " ".join(page.locator(HEALTH_LABELS).all_inner_texts())
                check_screenshot(page, "console.png", re.sub(r"[\d.,]+(/s| m?s)?", "", labels), "section.group")


def test_picture_of_the_trial_balance_has_the_wording_and_amounts_of_its_page(chromium: Any, tmp_path: Path) -> None:
    with closing(Cluster(tmp_path / "cluster", replicas=3)) as cluster:
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        with Client(cluster.router, timeout_s=60) as client:
            client.set_chart(CHART)
            post_two_months(client)
        with Window(chromium, start_console(cluster), viewport={"width": WIDTH, "height": 760}) as window:
            page = window.page
            page.goto("/trial-balance?period=2025-11&basis=value")
            page.get_by_text("Debits equal credits").wait_for()
            page.get_by_text("All 4 processes answer").wait_for()
            check_screenshot(page, "trial-balance.png", " ".join(page.locator("nav, main").all_inner_texts()), "footer")
