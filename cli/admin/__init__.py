"""Commands for who operates a cluster: what it has, who leads, more groups and ledgers."""
