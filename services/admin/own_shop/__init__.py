"""`kvstore-shop start` and `deploy/server.sh`: run, back up and restore a shop on one machine (docs/shop/start.md)."""
