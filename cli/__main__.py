"""Runs the `posting-engine` command line as `python -m cli`."""

from cli.main import main

if __name__ == "__main__":
    main()
