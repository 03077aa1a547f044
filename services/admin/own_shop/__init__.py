"""`make shop`: an empty shop of your own on this machine, which keeps its data. docs/shop/start.md leads through it."""
