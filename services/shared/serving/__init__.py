"""Runs a service as a process. Begin with `serve.py`. `app.py` builds the aiohttp applications, and `processes.py` runs
several processes on one port. `background.py` runs background tasks.
"""
