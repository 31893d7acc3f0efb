"""The client's transport layer, which batches posts, picks the fastest connection and retries failed calls."""
