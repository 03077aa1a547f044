"""Code shared by all services. Start with `api/endpoints.py` and `store/idempotency.py`.

- Requests: `serving/` (the process), `http/` (connections and limits), `api/` (endpoints), `auth/`, `problems.py`.
- Overload: `queue/` (tickets), `http/admission.py` (slots), `http/time_shares.py` (CPU time).
- Data and background work: `store/`, `work/` (jobs), `events/` (outbox and webhooks), `emails/`.
- Operations: `telemetry/`, `incidents/`, `command_line.py` and the other top-level modules.
"""
