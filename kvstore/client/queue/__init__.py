"""A durable queue: work that stays in the store until it is done.

Applications use `Client.queue` (`typed.py`). It is built on a low-level queue, which `kvstore.unstable` exports:

    emails = Queue(b"emails/")
    await kv.txn(success=[kvstore.Put(b"user/1", b"Ada"), emails.put("welcome", "1")])

    async def welcome(run: JobRun) -> None:
        await send_email(run.job.subject)
        await run.finish(success=[kvstore.Put(b"welcomed/1", b"")])

    await Worker(kv, emails, {"welcome": welcome}).run()

- A job is written in the transaction of its cause. So it exists if and only if its cause does.
- A job is deleted in the transaction of its effect. So this effect happens exactly once, whichever process dies.
- Delivery is at least once. A handler may be called again for the same job, also with the same `attempt`: its worker
  may have died. A worker that has lost its lease may still be running. So external calls must be idempotent.
- Among workers that have their lease, jobs with the same kind and subject never run at the same time. No order of jobs
  is promised.
- Give different work different subjects. A job replaces one with the same kind, subject and due time, also when it is
  retried. A job that fails permanently becomes a *dead letter* (`ParkedJob`). There is at most one for each kind and
  subject, and it is deleted when another such job finishes.
- A failed job stays in its partition, so all workers of a queue need the same handlers and settings. Stop a worker that
  cannot reach the systems that its handlers call: the others then take over its partitions.

| module | has |
|---|---|
| `typed.py` | `Client.queue`: jobs of one type, and handlers that run as transactions |
| `threads.py` | the threads for the handlers of a blocking client |
| `store.py` | the calls of the client that a queue uses |
| `jobs.py` | the records and their keys |
| `attempts.py` | the ways in which an attempt ends: success, retry, dead letter |
| `worker.py` | how a worker calls its handlers, and how it stops |
| `sharing.py` | how workers share the partitions |
| `dispatch.py` | how a worker learns of the jobs of its partitions |
| `suspects.py` | how workers find the job that kills them |
| `sigterm.py` | how SIGTERM stops the workers of a process |
| `upgrade.py` | how the jobs of version 1.0.0 get to their new keys |
"""
