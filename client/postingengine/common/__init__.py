"""The definitions that the servers and the Python client share, such as ids, amounts, rows and payment requests.

This package imports only itself and the generated `postingengine.v1`, and the servers import no other part of the
client. Add a definition only if both sides need it. Applications import public names from `postingengine` instead.
"""
