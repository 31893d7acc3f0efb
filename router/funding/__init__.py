"""Decides whether a split account can pay a transfer whose bucket is underfunded, and which money to move for it.

`required_amount` computes what a transfer or chain needs, and `funds` finds that money or proves a refusal. This
package sends no requests of its own, so that both `router.cross_group` and `router.split` can build on it. The
`router.split` package explains the whole mechanism.
"""
