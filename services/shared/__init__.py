"""The parts of all services: HTTP, the use of the store, background jobs, and problems. They know no service."""
