"""Serves PaymentService, whose messages have names, decimals, ledger codes and RFC 3339 times.

Each handler translates its request into calls of this router's PostingService, with the caller's credentials. Those
calls share the batches of all other reads, and pass the usual checks of roles, owners and limits. No rule of the ledger
or of access control is repeated here, and `postingengine.common.spelling` spells every value.
"""
