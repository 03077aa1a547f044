"""Background work in durable jobs: work that must follow a request, even if a process dies in between."""
