"""Helpers for reading jobs and calling their handlers without a worker."""

from __future__ import annotations

import msgspec

import kvstore
from kvstore import unstable
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of

decode_job = msgspec.json.Decoder(unstable.Job).decode
decode_parked = msgspec.json.Decoder(unstable.ParkedJob).decode


def create_job_run(store: kvstore.Client, service: Service, record: kvstore.Record) -> unstable.JobRun:
    """Return a run of the job stored in `record`, as if by a worker that never loses its lease."""
    queue = queue_of(service)
    return unstable.JobRun(store, queue, record, kvstore.absent(queue.workers_prefix))


def job_put(job: unstable.Job) -> kvstore.Put:
    return queue_of(Service.ORDERS).write(job)
