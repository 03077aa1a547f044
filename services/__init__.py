"""The shop: a user service, an order service with its workers, and pages for browsers.

You can run any number of each process, and each may be killed at any moment. A service keeps all its records in its own
part of a store, and talks to another service only over HTTP. All of them use only the public API of `kvstore`.
"""
