"""A generated TypeScript client completes a cross-origin purchase: `make verify NAME=typed-client`."""
