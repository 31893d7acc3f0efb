"""Commands for cluster operators: status, leadership, membership, groups, ledgers and hot accounts."""
