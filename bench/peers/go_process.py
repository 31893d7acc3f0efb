"""Builds and runs the load process in `go/`, which sends flows through generated stubs, the Go client or pgx."""

import os
import random
import select
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import IO, Any, Final, cast
from uuid import UUID

import msgspec

from bench.harness.flows.callers import Completion, Tally, Turn
from bench.harness.flows.catalog import FEE_PERCENT
from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY, PAGE_ITEMS
from bench.harness.flows.wallet import PRICE_COUNT, PRICE_MIN, BalanceChanges, Wallet
from bench.harness.process_pool import LoadProcess

GO_HTTP: Final = "go-http"
GO_CLIENTS: Final = ("grpc", "grpc-posting", "grpc-transfers", "go-payments", GO_HTTP)
"""PaymentService, the payments of PostingService, the caller's legs for PostTransfers, the Go client, and HTTP."""
GO_FLOWS: Final = (
    *("balance", "lookup", "recent", "post", "described", "declined", "fee", "card", "promo", "refund"),
    *("basket", "promo-card"),
)
SOURCE: Final = Path(__file__).with_name("go")
CHECKOUT: Final = SOURCE.parents[2]
GO: Final = "/usr/bin/go"
BUILD_S_MAX: Final = 600
LOOKUP_IDS_MAX: Final = 20_000


def build_go_program() -> Path:
    """Compile the program with Debian's libraries, and return its path. Raises RuntimeError."""
    folder = CHECKOUT / ".build/peers-go"  # Go caches its work only under a stable path.
    (folder / "src").mkdir(parents=True, exist_ok=True)
    (folder / "src/postingengine").unlink(missing_ok=True)
    (folder / "src/postingengine").symlink_to(CHECKOUT / "client/go")
    settings = {"GOPATH": f"{folder}:/usr/share/gocode", "GO111MODULE": "off", "GOFLAGS": "", "CGO_ENABLED": "0"}
    try:
        command = [GO, "build", "-o", str(folder / "load")]
        subprocess.run(command, cwd=SOURCE, env=os.environ | settings, check=True, timeout=BUILD_S_MAX)
    except (OSError, subprocess.SubprocessError) as error:
        raise RuntimeError(f"the Go program could not be built: {error}; run `make debian`") from error
    return folder / "load"


class GoProcess(LoadProcess):
    """Translates the messages of `bench.harness.flows.callers` for a running Go program."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.pid = process.pid
        self._input, self._output = cast(IO[bytes], process.stdin), cast(IO[bytes], process.stdout)

    def send(self, message: object) -> None:
        """Send a job, a `Turn`, or None to end the program."""
        if isinstance(message, Turn):
            times_s = message.draw_due_times(random.Random(self.pid))
            due_s, now_s = None if times_s is None else list(times_s), time.monotonic()
            message = {
                "Flows": list(message.mix.shares),
                "Thresholds": list(accumulate(message.mix.shares.values()))[:-1],
                "Callers": message.callers,
                "BeginS": message.begin_s - now_s,
                "EndS": message.end_s - now_s,
                "DueS": due_s and [time_s - now_s for time_s in due_s],
            }
        self._input.write(msgspec.json.encode(message) + b"\n")
        self._input.flush()

    def receive(self, work_s: float = 0.0) -> Any:
        """Return the next message, which may take `work_s`. Raises RuntimeError if the program fails or hangs."""
        if not select.select([self._output], [], [], work_s)[0] or not (line := self._output.readline()):
            raise RuntimeError("the Go program has failed or does not respond: see its message above")
        if isinstance(message := msgspec.json.decode(line), str):
            return message
        if "total" not in message:
            changes = BalanceChanges(Counter(), Counter())
            changes.posted.update({UUID(account).int: change for account, change in message.items()})
            return Completion(changes, 0)
        tally = Tally(total=message["total"])
        tally.completed.update(message["completed"])
        tally.failures.update(message["failures"])
        tally.by_second.update({int(second): count for second, count in message["by_second"].items()})
        for flow, counts in message["latencies_us"].items():
            tally.latencies_us[flow].update({int(latency_us): count for latency_us, count in counts.items()})
        return tally


@contextmanager
def start_go_process(program: Path, connection: Mapping[str, object], wallet: Wallet) -> Iterator[GoProcess]:
    """Start the program on a preloaded wallet. `connection` has the fields of `connection` in `go/main.go`."""
    preloaded = range(wallet.deposit_count + wallet.history)
    settings = {
        **{name: getattr(wallet, name) for name in ("cash", "promo", "shops", "empty", "fees", "seed")},
        "ShopWeights": list(accumulate(wallet.shop_weights)),
        "Preloaded": [
            {"ID": wallet.derive_preloaded_id(number).bytes, "Cents": wallet.compute_preloaded_amount(number)}
            for number in preloaded[:: 1 + len(preloaded) // LOOKUP_IDS_MAX]
        ],
        "PriceMin": PRICE_MIN,
        "PriceCount": PRICE_COUNT,
        "FeePercent": FEE_PERCENT,
        "PageItems": PAGE_ITEMS,
        "Description": DESCRIPTION,
        "MetadataKey": METADATA_KEY,
    }
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as child:
        try:
            (process := GoProcess(child)).send({"Connection": connection, "Wallet": settings})
            yield process
        finally:
            child.kill()
