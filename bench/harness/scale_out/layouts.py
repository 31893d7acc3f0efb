"""The layouts of a scale-out benchmark, which decide how many payments can stay within one group."""

from typing import Final, NamedTuple

from bench.harness.flows.wallet import SHOPS, IdKind, Wallet

MANY_SHOPS: Final = 10_000
TENANT_CUSTOMERS: Final = 20
TENANT_SHOPS: Final = 10


class Layout(NamedTuple):
    """The placement of a wallet's accounts. It is the same on any number of groups."""

    name: str
    label: str
    """The text that follows a load's name in reports."""
    has_keys: bool = True
    has_tenants: bool = False
    shops: int = MANY_SHOPS
    """The default number of shops, if the layout has no tenants."""
    split_shops: int | None = None
    """The default number of shops that are split in advance, together with the fee account and the bank."""
    splits_automatically: bool = False
    unsplit_share: float | None = None
    """The share of the purchases that the shops after the first `split_shops` receive. None means Zipf's law."""
    gift_share: float = 0.0
    """The default share of the payments that gifts to other groups replace."""

    def build_wallet(self, run: str, customers: int, shops: int | None, seed: int, id_kind: IdKind | None) -> Wallet:
        """Return a wallet without a history. By default, its ids are keyed if its accounts have placement keys."""
        id_kind = id_kind or ("keyed" if self.has_keys else "named")
        if self.has_tenants:
            tenants = max(1, customers // TENANT_CUSTOMERS)
            shops = shops or tenants * TENANT_SHOPS
            return Wallet(run, customers, 0, seed, shop_count=shops, tenants=min(tenants, shops), id_kind=id_kind)
        wallet = Wallet(
            run, customers, 0, seed, has_keys=self.has_keys, shop_count=shops or self.shops, id_kind=id_kind
        )
        large_weights = wallet.shop_weights[: self.split_shops]
        if self.unsplit_share is not None and (small_count := len(wallet.shops) - len(large_weights)):
            small_total = sum(large_weights) * self.unsplit_share / (1 - self.unsplit_share)
            wallet.shop_weights = large_weights + [small_total / small_count] * small_count
        return wallet


UNTUNED: Final = Layout("untuned", "", has_keys=False)
TUNED: Final = Layout("tuned", ", tuned layout", split_shops=SHOPS, unsplit_share=2 / 15)
"""On four groups, three quarters of the unsplit shops' purchases cross, which is a tenth of all purchases."""
PARTITIONED: Final = Layout("partitioned", ", partitioned layout", has_tenants=True)
AUTOMATIC: Final = Layout("automatic", ", tuned", shops=SHOPS, splits_automatically=True, gift_share=0.1)
"""The layout of `--mix`."""
LAYOUTS: Final = {layout.name: layout for layout in (PARTITIONED, TUNED, UNTUNED)}


def parse_layouts(text: str) -> list[Layout]:
    """Parse comma-separated names of layouts. Raises ValueError."""
    names = list(dict.fromkeys(name.strip() for name in text.split(",")))
    for name in names:
        if name not in LAYOUTS:
            raise ValueError(f"{name!r} is not a layout: choose from {', '.join(LAYOUTS)}")
    return [LAYOUTS[name] for name in names]
