"""Runs the asyncio client in a background thread, for the blocking API in `sync.py`.

| module | responsibility |
|---|---|
| `loop_thread.py` | the thread and its event loop |
| `client_thread.py` | running one client's calls on that loop, and cancelling them after a signal |
| `wrappers.py` | deriving blocking methods from asyncio ones |
| `context.py` | `with` blocks that release their lease or lock even after a signal |
"""
