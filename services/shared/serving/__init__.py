"""Runs a service as a process.

Start with `serve.py`. `app.py` builds the aiohttp applications, `processes.py` supervises multiple workers, and
`background.py` runs background tasks.
"""
