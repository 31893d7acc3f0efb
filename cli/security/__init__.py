"""Commands that manage a cluster's TLS certificates and access roles."""
