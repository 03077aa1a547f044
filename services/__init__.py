"""The shop: a user service, an order service with its workers, and the storefront.

Each process can run in any number of instances, and can safely be killed at any time. A service stores its records
under its own key prefix, communicates with other services only over HTTP, and imports the store only through `kvstore`
and `kvstore.unstable`.
"""
