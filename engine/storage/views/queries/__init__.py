"""The queries that the views serve from their indexes: statements, past balances and searches for transfers."""
