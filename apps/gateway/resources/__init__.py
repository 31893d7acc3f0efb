"""The operations of the HTTP API, with one module per kind of resource."""
