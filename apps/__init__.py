"""Applications built on the posting engine. They use its API, and the engine never imports them."""
