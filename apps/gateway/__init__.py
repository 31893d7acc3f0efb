"""A stateless HTTP/JSON gateway to the engine, built on the public Python client.

A request passes through these modules:

1. `protocol` limits what one connection can cost, and `server` runs the process.
2. `application` rejects requests from other web sites, finds the operation and turns errors into `problems`.
3. `sessions` selects the client that carries the caller's own token.
4. `decoding` parses the request into a type from `inputs` or `payment_types`.
5. A handler in `resources` calls the client and returns a type from `outputs`.

`message_types` derives the types of payments from payment.proto, so the gateway has no rule of its own for a payment.
`openapi` builds the API document from the same operations and types, so that the two cannot disagree.
"""
