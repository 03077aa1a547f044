"""Code shared by all services. Start with `api/endpoints.py` and `store/idempotency.py`.

- Requests: `serving/` (the process), `http/` (connections and limits), `api/` (endpoints), `auth/`, `problems.py`.
- Data and background work: `store/`, `work/` (jobs), `events/` (outbox and webhooks), `emails/`.
- Operations: `telemetry/`, `command_line.py` and the other top-level modules.
"""
