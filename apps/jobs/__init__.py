"""Jobs of a business day: lists of transfers that are posted once, whatever dies on the way. A client of the engine."""
