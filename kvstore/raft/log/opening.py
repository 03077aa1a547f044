"""Opens a node's log, and makes it fit the state if a crash left them apart."""

from __future__ import annotations

from kvstore.raft.flush import remover
from kvstore.raft.fsm import StateMachine
from kvstore.raft.log.wal import Wal
from kvstore.system.env import Environment, Log


def open_log(env: Environment, directory: str, machine: StateMachine, log: Log) -> Wal:
    """Open the log in `directory`, or create it there. If it raises `StartupError` or OSError, nothing stays open."""
    node_id = f"{env.chance.getrandbits(64):016x}"
    in_thread, applied = remover(env, log), machine.applied_index
    wal = Wal.open(env.files, directory, node_id=node_id, log=log.warning, in_thread=in_thread, applied_index=applied)
    try:
        reconcile(wal, machine, log)
    except BaseException:
        wal.release()
        raise
    return wal


def reconcile(wal: Wal, machine: StateMachine, log: Log) -> None:
    """If the log does not hold the state's last entry, restart it there."""
    applied = machine.applied_index
    wal.check_continues(applied)
    if applied and wal.term_at(applied) != machine.applied_term:
        # Either a snapshot was just installed, or the log lost an unsynced end that the state had flushed already.
        log.info("log restarts at the state", applied=applied, log_end=wal.last_index)
        wal.reset(applied, machine.applied_term)
        wal.sync()
