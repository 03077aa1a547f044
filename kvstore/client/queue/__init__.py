"""A durable job queue.

Applications use `Client.queue` (`typed.py`). It is built on a low-level queue, which `kvstore.unstable` exports:

    emails = Queue(b"emails/")
    await kv.txn(success=[kvstore.Put(b"user/1", b"Ada"), emails.put("welcome", "1")])

    async def welcome(run: JobRun) -> None:
        await send_email(run.job.subject)
        await run.finish(success=[kvstore.Put(b"welcomed/1", b"")])

    await Worker(kv, emails, {"welcome": welcome}).run()

- A job is enqueued in the same transaction as the change that triggers it, so either both commit or neither does.
- A job is deleted by the transaction that writes its results, so they apply exactly once despite crashes.
- Delivery is at least once, so external calls must be idempotent. After a crash, a handler may run again with the same
  `attempt`, and a worker that has lost its lease may still be running.
- Jobs with the same kind and subject never run concurrently on workers with valid leases. Order is not guaranteed.
- Use distinct subjects for distinct work. A new or retried job replaces any job with the same kind, subject and due
  time. A job that fails permanently becomes a *dead letter* (`ParkedJob`). There is at most one per kind and subject,
  and it is deleted when a matching job finishes.
- A failed job stays in its partition, so all workers of a queue need the same handlers and settings. If a worker cannot
  reach the systems that its handlers call, stop it so that the others take over its partitions.

| module | responsibility |
|---|---|
| `typed.py` | `Client.queue`: typed jobs, with handlers that run as transactions |
| `threads.py` | the thread pool for blocking handlers |
| `store.py` | the subset of `Client` that a queue uses |
| `jobs.py` | records and key layout |
| `attempts.py` | attempts and their outcomes: success, retry or dead letter |
| `worker.py` | calling handlers, and graceful shutdown |
| `single_pass.py` | running the jobs that are due, and returning |
| `failures.py` | containing a handler's exceptions and exits |
| `sharing.py` | balancing partitions across workers |
| `dispatch.py` | discovering and starting due jobs |
| `suspects.py` | identifying jobs that crash their workers |
| `sigterm.py` | SIGTERM handling |
| `upgrade.py` | migrating jobs written by version 1.0.0 |
"""
