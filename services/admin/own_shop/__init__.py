"""`make shop` and `deploy/server.sh`: run, back up and restore a shop on one machine. See docs/shop/start.md."""
