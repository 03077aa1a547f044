"""Third-party test suites and libraries that check the gateway's compatibility with Redis clients."""
