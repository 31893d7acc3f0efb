"""A node's gRPC services, which validate and decode each request, pass it to the replica and encode the response."""
