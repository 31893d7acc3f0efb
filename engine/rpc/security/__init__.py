"""Authentication, authorization, TLS and per-caller limits for servers."""
