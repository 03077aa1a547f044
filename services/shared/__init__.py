"""What all services are built of: HTTP, the use of the store, background jobs, and problems. It knows no service."""
