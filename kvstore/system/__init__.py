"""Operating system access: clocks, files, sockets and threads. Begin with `env.py`, which defines the interfaces that
the simulation replaces."""
