"""`python -m paramserver.cli`: the same as `paramserver`."""

from paramserver.cli import main

if __name__ == "__main__":
    main()
