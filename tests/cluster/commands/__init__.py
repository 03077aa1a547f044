"""The `kvstore` command against real nodes."""
