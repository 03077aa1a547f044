"""Client authentication and the creation of admin keys. Authorisation is in `state/access`."""
