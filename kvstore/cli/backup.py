"""The `backup`, `restore`, `verify`, `inspect` and `recover` commands."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import socket
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from io import BufferedReader
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar

import click
from click.core import ParameterSource
from msgspec.structs import asdict

from kvstore.backup.authentication import WriteKey
from kvstore.backup.changes import Replay
from kvstore.backup.directory import DirectoryReader, DirectoryWriter, PrivateKeyRequired, check_file, open_plaintext
from kvstore.backup.encryption import Identity
from kvstore.backup.follow import Follower
from kvstore.backup.format import CHUNK_BYTES_MAX
from kvstore.backup.take import back_up_to_file, back_up_to_stream, run_and_report
from kvstore.backup.times import format_time, parse_time
from kvstore.cli.nodes.commands import parse_peers, token_option
from kvstore.cli.shared.logs import server_log
from kvstore.cli.shared.options import AbsolutePath, Connection, Integer, connection_options, output_option
from kvstore.cli.shared.output import binary_output, echo, print_json, print_result, print_table, progress
from kvstore.cli.shared.text import as_json
from kvstore.client.admin.verify import ReplicaDigest
from kvstore.client.admin.verify import verify as compare
from kvstore.protocol.alarms import ADVICE, REPLICAS_DIFFER
from kvstore.protocol.errors import KvError, Refused, StartupError
from kvstore.protocol.limits import EMBEDDED_NODE
from kvstore.protocol.model import RESTORED_AHEAD, BackupResult, Member
from kvstore.system.files.private import check_private

if TYPE_CHECKING:
    from kvstore.client.client import Client
    from kvstore.raft.wire.connection import Identity as NodeIdentity
    from kvstore.server.offline import RestoreResult

EXIT_DIFFERS = 1
EXIT_NOT_COMPARED = 3
# Clock skew between machines that is tolerated without a warning.
_CLOCK_SKEW_S_MAX = 60
# By default, the cluster keeps an hour of history, so a follower that is further behind has lost changes.
_FOLLOWER_LAG_S_MAX = 3600
# The aliases are recognised so that --force does not replace a link in /dev with a regular file.
_STDOUT_PATHS = ("-", "/dev/stdout", "/dev/fd/1")
# Read a pipe's full capacity, so that a label is never split across reads.
_PIPE_CAPACITY_BYTES = 64 * 1024
_UNAUTHENTICATED_WARNING = (
    "unauthenticated: no signature was verified, so anyone with write access could have forged it"
)


class Duration(click.ParamType[float]):
    """A duration such as 90s, 30m, 24h or 7d, converted to seconds."""

    name = "duration"
    _UNITS_S: ClassVar = {"s": 1, "m": 60, "h": 3600, "d": 24 * 3600}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        match = re.fullmatch(r"([1-9][0-9]{0,8})([smhd])", value)
        if match is None:
            self.fail(
                f"{value!r} is not a duration; use a positive integer followed by s, m, h or d, such as 7d", param, ctx
            )
        return int(match[1]) * self._UNITS_S[match[2]]


class Timestamp(click.ParamType[int]):
    """An ISO 8601 time with a time zone, converted to Unix milliseconds."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            return (parse_time(value) - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)
        except ValueError as error:
            self.fail(str(error), param, ctx)


identity_option = click.option(
    "--identity",
    type=AbsolutePath(exists=True, dir_okay=False),
    help="The file containing the age private key, which decrypts and authenticates the backup.",
)
unauthenticated_option = click.option(
    "--allow-unauthenticated",
    is_flag=True,
    help="Skip signature verification, for an encrypted backup from 2.0.0 or earlier. The key file can forbid this.",
)


@click.command()
@click.argument("file", type=AbsolutePath(allow_dash=True))
@click.option(
    "--follow",
    is_flag=True,
    help="Back up continuously into the directory FILE: full backups (bases) and every change.",
)
@click.option(
    "--keep", type=Duration(), default="7d", show_default=True, help="With --follow: how far back a restore can go."
)
@click.option(
    "--base-every",
    type=Duration(),
    default="24h",
    show_default=True,
    help="With --follow: how often to take a full backup.",
)
@click.option("--check", is_flag=True, help="Only verify that FILE can be restored. Does not need a cluster.")
@click.option(
    "--alarm",
    is_flag=True,
    help="With --check: raise the cluster's alarm backup_failed if the check fails, or if a directory is an hour old.",
)
@identity_option
@unauthenticated_option
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option(
    "--write-key",
    "write_keys",
    multiple=True,
    envvar="KVSTORE_WRITE_KEYS",
    help="Encrypt and sign with this key. May be repeated. It is a secret, so prefer the variable KVSTORE_WRITE_KEYS.",
)
@click.option("--print-write-key", is_flag=True, help="Print the write key for the age private key in FILE.")
@click.option(
    "--labels", is_flag=True, help="With --follow: read labels from stdin, and save the latest in the manifest."
)
@output_option
@connection_options
def backup(
    file: str,
    follow: bool,
    keep: float,
    base_every: float,
    check: bool,
    alarm: bool,
    identity: str | None,
    allow_unauthenticated: bool,
    force: bool,
    write_keys: tuple[str, ...],
    print_write_key: bool,
    labels: bool,
    output: str,
    connection: Connection,
) -> None:
    """Back up a running cluster, once or continuously.

    \b
      kvstore backup shop.backup
      kvstore restore shop.backup --data-dir shop.data
      kvstore backup - | ssh vault 'cat > shop.backup'
      kvstore backup --follow backups
      kvstore backup --check backups

    The file contains all records and leases at one revision, but no history, sessions or members. It is readable only
    by you; keep it private, or encrypt it with --write-key. The cluster stays available during the backup. --timeout
    applies to each page of records.

    The backup is written to FILE.*.part, and renamed when it is complete and synced to disk. If the command was
    killed, you can delete the partial file.

    If FILE is -, the backup goes to standard output, and the summary to standard error. After an error that output is
    incomplete, and `kvstore restore` rejects it. Use `set -o pipefail` to detect the error in a pipeline.

    With --follow, the command saves each change within a second, so that `kvstore restore --at` can go back to any
    moment. It waits while the cluster is unavailable, and resumes after a restart. Stop it with SIGTERM or Ctrl-C.

    \b
    Exit code 0: done.
    Exit code 1: the file cannot be written. With --check: it is damaged, has a gap, or is not signed with your key.
    Exit code 2: FILE already exists.
    Exit code 3: no node could supply a complete backup.
    Exit code 5: the directory is in use, or belongs to another cluster.

    After an error, FILE is unchanged, unless the message says otherwise.
    """
    modes = {
        "--print-write-key": {"print_write_key"},
        "--check": {"check", "alarm", "identity", "allow_unauthenticated"},
        "--follow": {"follow", "keep", "base_every", "labels"},
        "a one-off backup": {"force"},
    }
    mode = (
        "--print-write-key" if print_write_key else "--check" if check else "--follow" if follow else "a one-off backup"
    )
    context = click.get_current_context()
    for option in context.command.params:
        if option.name in set().union(*modes.values()) - modes[mode] and (
            context.get_parameter_source(option.name or "") is not ParameterSource.DEFAULT
        ):
            raise click.UsageError(f"{option.opts[0]} cannot be used with {mode}")
    keys = [WriteKey.parse(text.removeprefix("\ufeff")) for text in write_keys]
    if print_write_key:
        with _handle_os_errors(f"read {file}"):
            key = Identity(file).write_keys[0]  # a shop's second key must stay secret, even its public half
        echo(f"{key.recipient}:{key.secret}")
    elif check:
        private_keys = None if identity is None else Identity(identity)
        trusted: Sequence[WriteKey] = () if allow_unauthenticated else keys
        if private_keys is not None:
            trusted = private_keys.trusted_keys(allow_unauthenticated=allow_unauthenticated)
        with _alarm_on_failure(connection) if alarm else nullcontext():
            _check(file, private_keys, trusted, output, must_be_current=alarm)
    elif follow:
        _follow(file, keys, keep, base_every, labels, connection)
    else:
        _write_file(file, force, keys, output, connection)


def _follow(
    path: str, keys: Sequence[WriteKey], keep_s: float, base_every_s: float, labels: bool, connection: Connection
) -> None:
    if path in _STDOUT_PATHS or (os.path.exists(path) and not os.path.isdir(path)):
        raise click.UsageError("--follow needs a directory, which is created if it does not exist")
    if labels and stat.S_IFMT(os.fstat(0).st_mode) not in (stat.S_IFIFO, stat.S_IFSOCK):
        raise click.UsageError("--labels needs a pipe as standard input")
    if not keys and "age1" in os.environ.get("RECIPIENT", "").lower():  # ignoring it would write plaintext unnoticed
        raise click.UsageError(
            "RECIPIENT contains a public key, but only KVSTORE_WRITE_KEYS encrypts backups. Set that to the output of "
            "`kvstore backup --print-write-key age.key`. With Compose, replace BACKUP_RECIPIENT with BACKUP_WRITE_KEYS"
        )
    log = server_log("backup", "auto", "info")

    def read_label() -> None:
        if not (data := os.read(0, _PIPE_CAPACITY_BYTES)):
            asyncio.get_running_loop().remove_reader(0)
        for word in data.split():
            writer.manifest.label = word.decode(errors="replace")

    async def run(client: Client) -> None:
        if labels:
            asyncio.get_running_loop().add_reader(0, read_label)
        task = asyncio.create_task(Follower(client, writer, log, keep_s=keep_s, base_every_s=base_every_s).run())
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
        log.info("continuous backup started", directory=path, encrypted=bool(keys))
        with suppress(asyncio.CancelledError):
            await task

    advice = "If the disk is full, free some space or lower --keep. The backup resumes when you run the command again"
    with _handle_os_errors(f"write {path}", advice), closing(DirectoryWriter(path, keys)) as writer:
        connection.call(run)


@contextmanager
def _alarm_on_failure(connection: Connection) -> Iterator[None]:
    try:
        yield
    except (KvError, click.ClickException) as error:
        problem = f"the backup check on {socket.gethostname()} failed: {error.message}"
        try:
            connection.call(lambda client: client.note_backup_failure(problem))
        except KvError as alarm_error:
            echo(f"warning: cannot raise the alarm: {alarm_error.message}", err=True)
        raise


def _check(
    file: str, identity: Identity | None, trusted: Sequence[WriteKey], output: str, *, must_be_current: bool
) -> None:
    started_at_s = time.time()
    _keep_freed_memory()
    with _handle_os_errors(f"read {file}"), _handle_missing_key(), progress("MiB") as report:
        if file == "-" or not os.path.isdir(file):
            with _open(file) as stream:
                result = check_file(stream, identity, trusted)
            digest = result.digest.hex()
            document = {
                "revision": result.revision,
                "records": result.records,
                "leases": result.leases,
                "digest": digest,
            }
            text = f"{result.records} records and {result.leases} leases at revision {result.revision}, digest {digest}"
        else:
            reader = DirectoryReader(file, identity, trusted)
            while True:  # retry only if a running follower pruned an old base during the check
                try:
                    content_read = reader.check(lambda done_bytes: report(done_bytes >> 20, 0))
                    break
                except Refused:
                    previous_reader, reader = reader, DirectoryReader(file, identity, trusted)
                    if [span.first_ms for span in previous_reader.spans[:1]] == [
                        span.first_ms for span in reader.spans[:1]
                    ]:
                        raise
            span = reader.spans[-1]  # may be preceded by a 1.0.0 chain
            if must_be_current and started_at_s - span.last_ms / 1000 > _FOLLOWER_LAG_S_MAX:
                message = f"{file} ends at {format_time(span.last_ms)}: restart its follower"
                raise Refused(message, code="backup_incomplete")
            document = {"cluster_id": reader.manifest.ancestors[0], **asdict(span), "content_read": content_read}
            text = "; and ".join(map(str, reader.spans))
            text += "" if content_read else ". Only hashes were compared: pass --identity to test decryption too"
    text += ". It is authentic" if trusted else f". It is {_UNAUTHENTICATED_WARNING}"
    print_result(output, {"file": file, **document, "authenticated": bool(trusted)}, f"{file} is intact: {text}")


def _write_file(file: str, force: bool, keys: Sequence[WriteKey], output: str, connection: Connection) -> None:
    is_stream = file in _STDOUT_PATHS
    if is_stream:
        if sys.stdout.isatty():
            raise click.UsageError("cannot write a backup to a terminal; specify a file, or pipe it to another program")
    elif os.path.exists(file) and not os.path.isfile(file):
        raise click.UsageError(f"{file!r} is not a file; choose another name, or - for standard output")
    elif os.path.exists(file) and not force:
        raise click.UsageError(f"{file} already exists; choose another name, or pass --force")
    name = "standard output" if is_stream else file
    with _handle_os_errors(f"write {name}"), progress("MiB") as report:

        def on_progress(done_bytes: int, total_bytes: int) -> None:
            report(done_bytes >> 20, total_bytes >> 20)

        async def write(client: Client) -> BackupResult:
            if is_stream:
                return await back_up_to_stream(client, binary_output(), on_progress, keys)
            return await back_up_to_file(client, file, overwrite=force, progress=on_progress, keys=keys)

        result = connection.call(lambda client: run_and_report(client, write(client)))
    digest = result.digest.hex()
    text = (
        f"{name}: {result.records} records and {result.leases} leases at revision {result.revision}, "
        f"{result.size_bytes} bytes, digest {digest}"
    )
    document = {"file": file, **asdict(result), "digest": digest}
    del document["checksum"]  # only a follower needs it
    if is_stream:
        echo(json.dumps(document) if output == "json" else text, err=True)
    else:
        print_result(output, document, text)


@contextmanager
def _handle_os_errors(action: str, advice: str = "") -> Iterator[None]:
    """Convert `OSError` to a user-facing error, and print the notes attached to any exception."""
    try:
        yield
    except BaseException as error:
        for note in getattr(error, "__notes__", ()):
            echo(note, err=True)
        if isinstance(error, OSError):
            raise click.ClickException(f"cannot {action}: {error}" + (advice and f". {advice}")) from error
        raise


@click.command()
@click.argument("file", type=AbsolutePath(exists=True, allow_dash=True))
@click.option(
    "--at",
    "at_ms",
    type=Timestamp(),
    help="For a directory: restore the state at this time, such as 2030-01-31T13:00:00Z.",
)
@click.option("--revision", type=Integer(0), help="For a directory: restore the state at this revision.")
@click.option(
    "--chain", type=Integer(1), help="For a directory with a gap: use only this chain. --check lists the chains."
)
@click.option(
    "--take-key",
    "taken_keys",
    multiple=True,
    metavar="NAME",
    help="For a directory: also restore this access key, in its latest saved state. May be repeated.",
)
@click.option(
    "--ignore-later",
    "ignored",
    multiple=True,
    metavar="NAME",
    help="For a directory: restore this access key or certificate as it was at the restore point. May be repeated.",
)
@click.option(
    "--name",
    help="The name of the node to restore. Omit it to restore an embedded store (`kvstore.open_embedded`).",
)
@click.option(
    "--data-dir",
    required=True,
    type=AbsolutePath(file_okay=False),
    help="The directory to create. If it exists, it must be empty.",
)
@click.option(
    "--peers",
    metavar="NAME=PEER[/CLIENT],…",
    help="All nodes of the new cluster, as for `kvstore serve`. Without it, this node is the only one.",
)
@identity_option
@unauthenticated_option
@token_option
@output_option
def restore(
    file: str,
    at_ms: int | None,
    revision: int | None,
    chain: int | None,
    taken_keys: tuple[str, ...],
    ignored: tuple[str, ...],
    name: str | None,
    data_dir: str,
    peers: str | None,
    identity: str | None,
    allow_unauthenticated: bool,
    cluster_token: str | None,
    output: str,
) -> None:
    """Create a data directory from a backup.

    For a store inside your program, `kvstore.open_embedded("shop.data")`:

    \b
      kvstore restore shop.backup --data-dir shop.data
      ssh vault cat shop.backup | kvstore restore - --data-dir shop.data

    FILE may be a directory written by `kvstore backup --follow`. To restore a state other than its latest:

    \b
      kvstore restore backups --at 2030-01-31T13:00:00Z --data-dir shop.data

    Access keys are restored as of that time, but later removals, revocations, rotations and permission reductions
    still apply. Keys created later are listed but not restored, because an intruder may have created them.

    For a cluster of one node:

    \b
      kvstore restore shop.backup --name n1 --data-dir d1 --peers n1=127.0.0.1:7411/127.0.0.1:7421
      kvstore serve --name n1 --data-dir d1 --listen 127.0.0.1:7411 --client-listen 127.0.0.1:7421

    For a cluster of several nodes, run `kvstore restore` on each machine, with the same FILE, --peers and
    --cluster-token. Then start the nodes with `kvstore serve`. Once all of them are running, the cluster gets a new
    id, so that nodes of another cluster cannot join it by mistake. It records the original cluster as its ancestor.

    \b
    Exit code 0: done.
    Exit code 1: FILE is damaged, is not signed with your key or does not contain that state, or a disk failed.
    Exit code 2: usage error.
    Exit code 5: the directory is not empty or is in use, or the name is not valid.

    After an error, the directory is unchanged, unless the message says what to remove first.
    """
    from kvstore.server import offline
    from kvstore.state.storage.storage import RocksStorage
    from kvstore.system.env import SystemFiles, SystemRandomSource

    if name is None:
        if peers is not None:
            raise click.UsageError("--peers requires --name, to identify the node being restored")
        name = EMBEDDED_NODE
    members = parse_peers(peers) if peers is not None else (Member(name, "", "", "", True),)
    is_directory = file != "-" and os.path.isdir(file)
    if at_ms is not None and revision is not None:
        raise click.UsageError("--at and --revision are mutually exclusive")
    if not is_directory and (at_ms is not None or revision is not None or chain or taken_keys or ignored):
        raise click.UsageError(
            "a backup file contains only one state; --at, --revision and related options need a directory written by "
            "`backup --follow`"
        )
    try:
        if file != "-":
            check_private(file)
    except StartupError as error:  # only warn, because restores are urgent
        echo(f"warning: {error.message}", err=True)
    _keep_freed_memory()
    with (
        _handle_os_errors(f"restore {file} to {data_dir}"),
        _handle_missing_key(),
        ExitStack() as stack,
        progress("records") as report,
    ):
        keys = None if identity is None else Identity(identity)
        trusted = () if keys is None else keys.trusted_keys(allow_unauthenticated=allow_unauthenticated)
        source: BinaryIO | Replay
        if is_directory:
            reader = DirectoryReader(file, keys, trusted)
            source = reader.replay(revision=revision, at_ms=at_ms, chain=chain or 0)
            source.take_keys = taken_keys
            source.ignore_later = ignored
        else:
            source = stack.enter_context(open_plaintext(stack.enter_context(_open(file)), keys))
        restored = offline.restore(
            SystemFiles(), SystemRandomSource(), RocksStorage, source, data_dir, name, members, cluster_token or "",
            lambda records: report(records, 0), trusted,
        )  # fmt: skip
    if not trusted:
        echo(f"warning: the backup is {_UNAUTHENTICATED_WARNING}", err=True)
    _print_restore_warnings(restored, suggests_options=output != "json")
    document = {
        "data_dir": data_dir,
        "ancestors": restored.ancestors,
        "revision": restored.revision,
        "records": restored.records,
        "leases": restored.leases,
        "digest": restored.digest.hex(),
        "access_keys": restored.access_keys,
        "later_keys": restored.later_keys,
        "changed_keys": restored.changed_keys,
        "authenticated": bool(trusted),
    }
    text = (
        f"{data_dir}: {restored.records} records and {restored.leases} leases at revision {restored.revision}, "
        f"digest {restored.digest.hex()}; from cluster {restored.ancestors[0]}"
    )
    # Only the date reveals that an older, validly signed backup was substituted for the latest one.
    timestamp = format_time(source.time_ms if isinstance(source, Replay) else restored.made_ms)
    document |= {"time": timestamp, "backup_end": timestamp}
    text += f" at {timestamp}"
    if isinstance(source, Replay):
        end = format_time(reader.manifest.chains[-1].time_ms)
        document |= {"backup_end": end, "label": reader.manifest.label, "warnings": source.warnings}
        text += f". The backup ends at {end}"
        for warning in source.warnings:
            echo(f"warning: {warning}", err=True)
    if len(members) > 1:
        text += ". Next, restore the same state on the other nodes, and then start all of them with `kvstore serve`"
    print_result(output, document, text)


def _print_restore_warnings(restored: RestoreResult, *, suggests_options: bool) -> None:
    """Print what to check. A program that runs this command may not offer its options, hence `suggests_options`."""
    ahead_s = restored.made_ms // 1000 - int(time.time())
    if ahead_s > _CLOCK_SKEW_S_MAX:
        echo(
            f"warning: this machine's clock is {ahead_s} s behind the time of the backup; check the clock. Leases "
            "last 1 % longer until it catches up",
            err=True,
        )
    if restored.access_keys:
        echo(
            f"these access keys are valid in the new cluster: {', '.join(restored.access_keys)}. Repeat any `kvstore "
            "access remove` or `kvstore certs revoke` that you ran after the backup ended",
            err=True,
        )
    for key, change in restored.changed_keys.items():
        echo(f"{key}: {change} after the restore point; this change also applies to the restored store", err=True)
    if restored.changed_keys and suggests_options:
        echo("if a change was wrong, undo it with --ignore-later NAME. Never do that for a stolen key", err=True)
    if restored.later_keys:
        echo(
            "warning: these access keys were created or given more permissions after the restore point, and those "
            f"changes were not restored: {', '.join(restored.later_keys)}",
            err=True,
        )
        if suggests_options:
            echo("if you trust one, restore again with --take-key NAME", err=True)
    if restored.lacks_admin:
        rescue = "kvstore access rescue --data-dir DIR"
        echo(f"warning: no admin key is left. Once the cluster is running, create one with `{rescue}`", err=True)


def _keep_freed_memory() -> None:
    """Make glibc reuse the buffers of chunks, because faulting in new pages for each one takes a fifth of a check.

    glibc raises its thresholds for mapping and trimming memory to fit the largest block that has been freed: see
    `M_MMAP_THRESHOLD` in mallopt(3). With other allocators, this has no effect.
    """
    bytes(4 * CHUNK_BYTES_MAX)


def _open(file: str) -> BufferedReader:
    return open(sys.stdin.fileno() if file == "-" else file, "rb", closefd=file != "-")


@contextmanager
def _handle_missing_key() -> Iterator[None]:
    try:
        yield
    except PrivateKeyRequired:
        raise click.UsageError("the backup is encrypted: pass the private key file with --identity") from None


@click.command()
@output_option
@connection_options
def verify(output: str, connection: Connection) -> int:
    """Check that all replicas hold the same data.

    \b
      kvstore verify

    This compares the records of all members at one revision, and reports the differences that the nodes have found
    themselves. If a replica differs from the majority and does not repair itself, remove it with `kvstore leave`, move
    its data directory away, and add it again with `kvstore join`. If there is a tie, all replicas are reported as
    different; start any stopped members and verify again. --timeout applies to each page of records.

    \b
    Exit code 0: all members are the same.
    Exit code 1: at least one differs.
    Exit code 3: some members could not be compared, and the others are the same.
    """

    async def compare_replicas(client: Client) -> Any:
        with progress("records") as report:
            return await compare(client, report)

    result = connection.call(compare_replicas)
    if output == "json":
        print_json(
            {
                "revision": result.revision,
                "agree": result.agree,
                "undecided": result.undecided,
                "alarms": list(result.alarms),
                "replicas": [_replica_json(replica) for replica in result.replicas],
            }
        )
    else:
        print_table(
            ("node", "address", "records", "digest", "note"), [_replica_row(replica) for replica in result.replicas]
        )
        summary = "all replicas are the same" if result.agree else "some replicas differ or could not be compared"
        echo(f"{summary} at revision {result.revision}")
        if result.undecided:
            echo("the replicas are evenly split, so the damaged ones cannot be identified")
        for alarm in result.alarms:
            echo(f"alarm {alarm}: {ADVICE[REPLICAS_DIFFER]}")
    if result.agree:
        return 0
    return EXIT_DIFFERS if any(replica.differs for replica in result.replicas) else EXIT_NOT_COMPARED


def _replica_json(replica: ReplicaDigest) -> dict[str, Any]:
    return {
        "name": replica.member.name,
        "status": replica.status,
        "records": replica.count,
        "digest": replica.digest.hex(),
        "differs_since_revision": replica.differs_since or None,
        "error": None if replica.error is None else {"code": replica.error.code, "message": replica.error.message},
    }


def _replica_row(replica: ReplicaDigest) -> tuple[str, ...]:
    member = replica.member
    error = ""
    if replica.error is not None:
        error = f": {replica.error.message if replica.status == 'another node' else replica.error.code}"
    if replica.status == "same":
        note = "the same"
    elif replica.status == "differs":
        since = f"since revision {replica.differs_since}" if replica.differs_since else "since an unknown revision"
        note = f"differs {since}{error}"
    else:
        return (member.name, member.client_address, "", "", f"{replica.status}{error}")
    return (
        member.name,
        member.client_address,
        str(replica.count) if replica.digest else "",
        replica.digest.hex(),
        note,
    )


@click.command()
@click.argument("data_dir", type=AbsolutePath(exists=True, file_okay=False))
@click.option("--digest", is_flag=True, help="Also hash and count all records. This is slow for a large store.")
@output_option
def inspect(data_dir: str, digest: bool, output: str) -> None:
    """Describe the data directory of a stopped node.

    \b
      kvstore inspect d1

    This shows the node's name, its cluster, its log and its state. It reads all files, and reports any damage.

    \b
    Exit code 0: done.
    Exit code 1: the disk failed.
    Exit code 5: the directory does not belong to a node, is in use, or is damaged.
    """
    from kvstore.server import offline
    from kvstore.state.storage.storage import RocksStorage
    from kvstore.system.env import SystemFiles

    with _handle_os_errors(f"inspect {data_dir}"), progress("inspecting"):
        info = offline.inspect(SystemFiles(), RocksStorage, data_dir, digest=digest)
    if output == "json":
        print_json(info)
        return
    rows = [("node", info["name"]), ("cluster id", info["cluster_id"])]
    rows += [("ancestor", ancestor) for ancestor in info["ancestors"]]
    rows += [
        (f"member {member['name']}", f"{member['peers']} {'voter' if member['voter'] else 'learner'}")
        for member in info["members"]
    ]
    for part in ("log", "state"):
        rows += [(f"{part}: {key.replace('_', ' ')}", _format_value(value)) for key, value in info[part].items()]
    print_table(("property", "value"), rows)


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else "" if value is None else json.dumps(value)


@click.command()
@click.argument("data_dir", type=AbsolutePath(exists=True, file_okay=False))
@click.option("--name", required=True, help="The node's name. Must match the data directory.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--replay", is_flag=True, help="Also apply the log now, and print each entry before applying it.")
@click.option(
    "--skip-entry",
    "skipped",
    type=click.IntRange(min=1),
    multiple=True,
    metavar="INDEX",
    help="Skip this log entry, if it crashes every node. May be repeated.",
)
@click.option(
    "--ignore-member",
    "ignored",
    multiple=True,
    metavar="NAME",
    help="Recover even if a node answers at this member's address. RISK: if it is that member, there will be two "
    "clusters. May be repeated.",
)
@output_option
def recover(
    data_dir: str, name: str, yes: bool, replay: bool, skipped: tuple[int, ...], ignored: tuple[str, ...], output: str
) -> None:
    """Create a new cluster from one surviving node.

    \b
      kvstore recover d1 --name n1 --replay

    This is the last resort, when a majority of the nodes is permanently lost, or when one log entry crashes every
    node. The node becomes the only member of a new cluster. Stop all other nodes, and recover only one.

    \b
    Before you run it:
    - Acknowledged writes that never reached this node are LOST. There is no way to list them.
    - Writes in this node's log that were never acknowledged take effect.
    - Never start a node of the old cluster again. This node would reject it, but a majority of old nodes could revive
      the old cluster. Add new, empty nodes with `kvstore join`.
    - If several nodes survive, use the one with the most complete log. `kvstore inspect` shows it: compare the last
      term first, then the last index. Prefer a node for which it reports no damage.
    - A node that was down or behind may be older than your backup. --replay prints the node's last revision: if
      `kvstore backup --check` shows a later one, restore the backup instead of starting the node.

    \b
    Exit code 0: done.
    Exit code 1: not confirmed, another member is running, an entry cannot be applied, or the disk failed.
    Exit code 5: the directory does not belong to this node, is in use, or is damaged.
    """
    from kvstore.server import offline
    from kvstore.state.storage.storage import RocksStorage
    from kvstore.system.env import LoopScheduler, SystemFiles, SystemRandomSource, system_environment

    def check_peers(own: NodeIdentity, peers: Sequence[Member]) -> None:
        with asyncio.Runner() as runner:
            env = system_environment(runner.get_loop())
            assert isinstance(env.scheduler, LoopScheduler)
            with closing(env.scheduler):
                runner.run(offline.check_not_running(env, own, [peer for peer in peers if peer.name not in ignored]))

    if not yes:
        warning = (
            f"{name} will become the only member of a new cluster. Acknowledged writes that were not replicated to it "
            "will be lost."
        )
        echo("", prefix=click.style(warning, fg="red", bold=True), err=True)
        echo(f"To continue, type the name of the node, {name}:", err=True)
        if sys.stdin.buffer.readline().strip() != os.fsencode(name):
            raise Refused("not confirmed, so nothing was changed; in a script, pass --yes")
    with _handle_os_errors(f"recover {data_dir}"), progress("recovering"):
        recovered = offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, data_dir, name, check_peers)

    def report_entry(index: int, is_skipped: bool) -> None:
        echo(f"{'skipping' if is_skipped else 'applying'} entry {index}", err=True)

    last_revision = "to see the last revision, repeat this command with --replay before you start the node"
    if replay or skipped:
        with _handle_os_errors(f"replay the log of {data_dir}"):
            revision = offline.replay(SystemFiles(), RocksStorage, data_dir, skipped, report_entry)
        last_revision = f"the data of {name} ends at revision {revision}"
        if revision >= RESTORED_AHEAD:
            last_revision += f" (subtract {RESTORED_AHEAD} for each earlier recovery or restore since the backup)"
    advice = "If `kvstore backup --check` shows a later one, restore that backup instead of starting this node"
    echo(f"{last_revision}. {advice}", err=True)
    if output == "json":
        print_json(as_json(recovered))
        return
    echo(f"{name} is the only member of the new cluster {recovered.cluster_id}")
    echo(
        f"removed members: {', '.join(recovered.lost_members) or 'none'}; start the node, then add new ones with "
        "`kvstore join`"
    )
