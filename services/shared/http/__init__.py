"""HTTP for all services: the application, declared endpoints and their API document, request bodies, access tokens."""
