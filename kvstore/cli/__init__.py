"""The `kvstore` command. Start with `main.py`, where `MODULES` lists each module's subcommands."""
