"""Serves whole payments, whose legs the server builds.

**The problem.** The ledger stores legs. The legs of a commit, release, adjustment or refund depend on the terms of the
earlier payment and on its state, which that request and concurrent requests change. A retry must still have the same
legs, through any router. The payment log (`engine.core.payment_log`) stores the missing facts before any leg is posted.

**A new payment** (`new_payments`) stores its terms in the group of its first source, and then posts its legs. A payment
to one destination stores no terms, because its legs state them. The terms of a basket (`baskets`) also hold the fees of
each destination, from which `basket_legs` builds the requests that name destinations.

**A later request** (`changes`) takes these steps:

1. It reads the payment from the payment's coordinator, together with the payment's version and any open plan.
2. If the request has a plan already, it is a retry, and continues with step 6.
3. If another request's plan is open, it posts the legs of that plan in the name of their caller, and starts again.
4. It computes its own legs (`allocation`), and checks their form and its caller's roles.
5. It appends them to the payment log as a plan. If the version has changed, nothing is stored, and it starts again.
6. It posts the legs of its plan, and reports the plan as finished.
7. If the ledger has withdrawn those legs as outdated, it starts again with the plan's successor (`successors`).

**The invariant.** A plan is appended only after all earlier plans of its payment have outcomes, and it never changes.
The requests of one payment therefore take effect in the order of their plans, and every attempt of a request posts the
same plans. The ledger posts the legs of only one plan, because the first leg has the request's id.

**After a crash.** Before step 5, nothing is stored. Afterwards the plan is open, and the next request of the payment or
a router's periodic check finishes it.

**Example.** A hold has 40 from a gift card and 60 from a wallet. Two routers each plan a commit of 30 from the gift
card at version 0. The first plan is appended. The second router is turned down, reads version 1 after the first commit
has posted, and plans 10 from the gift card and 20 from the wallet.
"""
