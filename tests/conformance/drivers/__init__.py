"""One package per client. Each has a function `build(folder)` that returns the command line of its driver."""
