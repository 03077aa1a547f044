"""Operating system access: clocks, files, sockets and threads. `env.py` defines the interfaces that tests replace."""
