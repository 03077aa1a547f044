"""The shop: a user service, an order service with its workers, and the web pages.

Each process can run in any number of instances, and can safely be killed at any time. A service stores its records
under its own key prefix, and communicates with other services only over HTTP. They import the store only through
`kvstore` and `kvstore.unstable`.
"""
