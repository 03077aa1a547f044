"""Code shared by all services. Begin with `api/endpoints.py` and `store/idempotency.py`.

- Requests: `serving/` (the process), `http/` (connections and limits), `api/` (endpoints), `auth/`, `problems.py`.
- Data and background work: `store/`, `work/` (jobs), `events/` (outbox and webhooks), `emails/`.
- Operations: `telemetry/`, and `command_line.py` with the other files beside it.
"""
