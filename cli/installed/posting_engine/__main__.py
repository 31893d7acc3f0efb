"""Runs the `posting-engine` command line as `python -m posting_engine`."""

from . import main

if __name__ == "__main__":
    main()
