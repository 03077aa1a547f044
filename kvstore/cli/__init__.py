"""The `kvstore` command. Begin with `main.py`, whose `MODULES` maps subcommands to files."""
