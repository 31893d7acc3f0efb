"""Imports a Beancount ledger.

Beancount parses the file in a subprocess, and each transaction is posted as a chain of transfers.
"""
