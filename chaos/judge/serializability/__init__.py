"""Checks strict serializability: one order of all payments and reads explains every response and respects real time.

A response says which amounts a payment moved. Each payment therefore adds fixed amounts to a few *counters*, such as an
account's debits. Each response also sets *conditions* on counters, such as "at most 19 were available".

1. `model` translates the history into such operations, which `operations` defines.
2. `timeline` tries the order of the booking times, and finds a time for each read and refusal.
3. `search` tries all orders of the operations around each operation that does not fit. It either corrects the timeline,
   or proves that no order exists, or gives up.

A proof uses only the times at which requests were sent and responses arrived. It may omit conditions, but never a
payment that could change a counter of a remaining condition. A part without an order thus shows that the whole history
has none.

For example, A has 30 and B has 20. Two concurrent sweeps report that they moved 30 from A to B, and 20 from B to A. The
sweep that is placed second would have moved 50, so these two operations are a counterexample.
"""
