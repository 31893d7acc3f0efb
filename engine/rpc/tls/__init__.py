"""TLS for servers: certificates, listeners, and the tunnel for outgoing gRPC connections."""
