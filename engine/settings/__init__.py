"""Changes the cluster-wide settings that every group keeps in its log: business days, ledgers, roles and books."""
