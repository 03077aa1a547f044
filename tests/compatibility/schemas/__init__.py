"""The schemas that the services store and exchange, and what may change in them between two releases."""
