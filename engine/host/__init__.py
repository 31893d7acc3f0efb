"""Code that depends on the operating system: memory, threads and scheduling."""
