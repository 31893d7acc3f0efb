"""Totals for reports: business days, open reservations, interest sums, trial balances and the history of settings.

Totals for closed days are computed from the journal, so they never change.
"""
