"""Sales with commissions, and their captures and refunds, while the routes of their chains change."""
