"""The operating system: clocks, files, sockets, threads. Begin with `env.py`, whose interfaces the simulation fakes."""
