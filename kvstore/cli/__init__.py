"""The `kvstore` command. Start with `main.py`, where `COMMANDS` says which module defines each subcommand."""
