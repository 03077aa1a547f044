"""The `kvstore` command. Begin with `main.py`, whose `MODULES` says which file has which subcommand."""
