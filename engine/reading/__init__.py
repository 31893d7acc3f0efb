"""The read logic that replicas and routers share: totals, balances, pages, subscriptions and streams of reads."""
