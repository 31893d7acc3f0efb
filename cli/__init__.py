"""The `posting-engine` command line, which parses arguments and prints results. No other package imports it."""
