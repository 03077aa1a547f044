"""Try edge values for every command-line option: `make verify NAME=options`.

Each value must either work or be rejected with a message. Any traceback, including one in a server's log, is a failure.

Options, environment variables and URL parameters are discovered from the code, so new ones are covered automatically.
When a command gains a required parameter with a new name, add a value for it to `_VALID_VALUES`.

Each case runs against a real node, in a forked process with its own directory. Commands that keep running are stopped
with SIGTERM.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import pkgutil
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import click

import demo
import kvstore
import services
from bench.rig.cluster import Cluster, free_ports
from bench.rig.environment import ROOT, SECRETS
from bench.rig.patience import PATIENCE_S
from demo.command import main as demo_command
from demo.sandbox import PROVIDERS
from kvstore.cli import main as kvstore_command
from kvstore.client.transport.url import _PARAMETERS
from services.__main__ import main as services_command
from services.shared.store.master_keys import KEY_SERVICE, MASTER_KEY

# "\udcff" stands for the byte 0xff, which is invalid UTF-8. Arguments cannot contain NUL, but a URL can contain "%00".
STRINGS = ("", " ", "-", "0", "\udcff", "é\n", "%00", "x" * 70_000)
NUMBERS = ("0", "-1", "nan", "inf", "-inf", "1e308", "1e-320", *map(str, (2**31, 2**63 - 1, 2**63, 2**64)), "9" * 5000)
PATHS = ("a-directory", "a-file", "a-file/below", "missing/below", "a-loop", "~nobody-at-all/x")
ADDRESSES = (
    "a..b:1",
    f"{'x' * 64}:1",
    "é:1",
    "[::1",
    "127.0.0.1:0",
    "http://[",
    "http://a..b",
    "http://x:99999",
)
_DEAD_ADDRESS = "127.0.0.1:1"  # nothing listens there
_SECRET = "a-secret-that-only-this-test-has"
# Keyed by parameter name. A command receives its required parameters, plus any in `_ALWAYS_PASSED`.
_VALID_VALUES = {
    "name": "other", "key": "k", "value": "v", "delta": "1", "lease": "7", "seconds": "60", "command": "true",
    "file": "a-backup", "data_dir": "data", "email": "ada@example.com", "source": _DEAD_ADDRESS, "port": "0",
    "listen": "127.0.0.1:0", "products": "1", "users": "1", "nodes": "1", "target": _DEAD_ADDRESS,
}  # fmt: skip
_ALWAYS_PASSED = {
    "port", "listen", "products", "users", "nodes", "target", "base_port", "peers", "cluster_token", "peer_listen",
    "client_listen",
}  # fmt: skip
_CONCURRENCY = 24  # most of the time is spent waiting for an unreachable store
_PROGRESS_INTERVAL_CASES = 500
# A process that is asleep in more than `_IDLE_POLLS_MAX` polls is assumed to be serving or waiting. A busy machine does
# not affect this, because waiting for a CPU does not count as sleeping.
_POLL_INTERVAL_S = 0.02
_IDLE_POLLS_MAX = 20
_CPU_TICKS_MAX = 100  # after a second of CPU time, assume that the value is valid but expensive


@dataclass(frozen=True)
class Case:
    """A value to try for one command parameter or environment variable."""

    path: tuple[str, ...]
    command: click.Command
    param: click.Parameter | None
    value: str
    variables: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        setting = f"{self.param.opts[0]} {self.value[:80]!r}" if self.param else f"{self.variables!r:.160}"
        return f"{' '.join(self.path)} {setting}"

    def arguments(self) -> list[str]:
        peer, client, base = free_ports(3)
        valid_values = {
            **_VALID_VALUES,
            "base_port": str(base),
            "cluster_token": "t",
            "peer_listen": f"127.0.0.1:{peer}",
        }
        valid_values |= {"client_listen": f"127.0.0.1:{client}", "peers": f"other=127.0.0.1:{peer}/127.0.0.1:{client}"}
        if self.path[-1] == "backup":
            valid_values["file"] = "new-backup"
        options = []
        arguments = []
        for param in self.command.params:
            name = str(param.name)
            if param is self.param:
                value = self.value
            elif param.opts[0].endswith(("users-url", "orders-url")):
                value = f"http://{_DEAD_ADDRESS}"
            elif param.required or name in _ALWAYS_PASSED or (name, self.path[-1]) == ("name", "restore"):
                value = valid_values.get(name, "other")
            else:
                continue
            if isinstance(param, click.Option):
                options.append(f"{param.opts[0]}={value}")
            else:
                arguments.append(value)
        return [*self.path[1:], *options, *(["--", *arguments] if arguments else [])]


def walk_commands(command: click.Command, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from walk_commands(command.get_command(context, name) or command, *path, name)


def values_for(param: click.Parameter) -> tuple[str, ...]:
    if param.type.name.split()[0] in ("integer", "float", "number", "size"):
        bounds = (getattr(param.type, name, None) for name in ("min", "max", "_minimum", "_maximum"))
        return tuple(dict.fromkeys((*STRINGS, *NUMBERS, *(str(bound) for bound in bounds if bound is not None))))
    if isinstance(param.type, (click.Path, click.File)):
        return (*STRINGS, *PATHS)
    return (*STRINGS, *PATHS[:2], *ADDRESSES, ".:x")


def cases(url: str) -> Iterator[Case]:
    """Yield cases for all options, environment variables and URL parameters.

    An option that several commands share is tried only with the first and last of them.
    """
    commands_by_path = dict(
        [*walk_commands(kvstore_command.cli, "kvstore"), *walk_commands(services_command, "services")]
    )
    # These would run a whole shop on fixed ports, or create one in whichever directory a value names.
    whole_shop = [("services", name) for name in ("demo", "start", "restore", "move")]
    commands_by_path = {path: command for path, command in commands_by_path.items() if path[:2] not in whole_shop}
    commands_by_path |= {path: command for path, command in walk_commands(demo_command, "demo") if path != ("demo",)}
    uses_by_option: dict[object, list[tuple[tuple[str, ...], click.Parameter]]] = {}
    for path, command in commands_by_path.items():
        for param in command.params:
            if not getattr(param, "is_flag", False):
                option_key = path[0], param.opts[0], getattr(param, "help", None) or path
                uses_by_option.setdefault(option_key, []).append((path, param))
    for uses in uses_by_option.values():
        for path, param in dict.fromkeys((uses[0], uses[-1])):
            yield from (Case(path, commands_by_path[path], param, value) for value in values_for(param))
    # Variables that back an option are validated by that option. Each remaining one is read by one of these commands.
    readers = [("services", name) for name in ("users", "orders", "pages", "create-staff")]
    readers += [("demo", "sandbox-psp"), ("demo", "seed")]
    source = "".join(file.read_text() for package in ("services", "demo") for file in (ROOT / package).rglob("*.py"))
    for name in sorted(
        set(re.findall(r'(?:secret\(|variable\(|environ.get\(|: Final = )"([A-Z]+(?:_[A-Z]+)+)"', source))
        | {*MASTER_KEY.values(), *KEY_SERVICE.values()}
    ):
        yield from [
            Case(path, commands_by_path[path], None, "", {name: value})
            for path in readers
            for value in (*STRINGS, ".:x")
        ]
    for name in sorted(_PARAMETERS):
        # The other TLS parameters are ignored without a CA.
        base_url = (
            f"kvstore://{url.rpartition('@')[2]}?{'' if name in ('ca', 'secret_file') else 'ca=../certs/ca.pem&'}"
        )
        yield from [
            Case(path, commands_by_path[path], None, "", {"KVSTORE_URL": f"{base_url}{name}={value}"})
            for path in (("kvstore", "status"), ("kvstore", "redis"), ("services", "worker"))
            for value in (*STRINGS, "%ff", "a..b", *PATHS)
        ]


def is_rejected_by_parser(case: Case) -> bool:
    """Return whether click rejects the value, in which case no process is needed."""
    if case.param is None or isinstance(case.param.type, (click.Path, click.File)):
        return False
    takes_many = case.param.multiple or case.param.nargs != 1
    try:
        case.param.process_value(click.Context(case.command), (case.value,) if takes_many else case.value)
    except click.BadParameter:
        return True
    return False


class CaseProcess:
    def __init__(self, case: Case, root: Path) -> None:
        self.case = case
        self._idle_polls = 0
        self._sigterm_sent_at = 0.0
        self._directory = Path(tempfile.mkdtemp(dir=root))
        sys.stdout.flush()
        self._pid = os.fork()
        if not self._pid:
            try:
                self._run_in_child()
            except BaseException:
                traceback.print_exc()
            finally:
                sys.stderr.flush()
                os._exit(0)

    def _run_in_child(self) -> None:
        os.setsid()
        os.chdir(self._directory)
        Path("a-directory").mkdir()
        Path("a-file").touch(0o600)
        Path("a-file").write_bytes(b"\xff\0 not text\n")
        Path("a-loop").symlink_to("a-loop")
        os.link("../a-backup", "a-backup")
        if self.case.path[1:2] == ("certs",) and self.case.path[-1] != "init":
            shutil.copytree("../certs", "certs")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for stream in (1, 2):
            os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
        os.environ.update(self.case.variables)
        arguments = self.case.arguments()
        is_kvstore = self.case.path[0] == "kvstore"
        sys.argv = [self.case.path[0], *arguments]
        sys.orig_argv = [sys.executable, "-m", "kvstore.cli.main" if is_kvstore else self.case.path[0], *arguments]
        with contextlib.suppress(SystemExit):
            if is_kvstore:
                kvstore_command.main()
            elif self.case.path[0] == "services":
                services_command(arguments)
            else:
                demo_command(arguments)
        sys.stdout.flush()

    def poll(self) -> str | None:
        """Return the command's output, or None while it is running. Terminate idle or long-running commands."""
        state, *fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        self._idle_polls += state == "S"
        if state != "Z":
            if not self._sigterm_sent_at and (self._idle_polls > _IDLE_POLLS_MAX or int(fields[10]) > _CPU_TICKS_MAX):
                self._sigterm_sent_at = time.monotonic()
                os.kill(self._pid, signal.SIGTERM)
            if not self._sigterm_sent_at or time.monotonic() < self._sigterm_sent_at + PATIENCE_S:
                return None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        text = (self._directory / "output").read_text(errors="replace")
        shutil.rmtree(self._directory, ignore_errors=True)
        return text if state == "Z" else f"{text}\nNo Traceback, but the command ignored SIGTERM"


def find_failures(pending: list[Case], root: Path) -> Iterator[str]:
    running: list[CaseProcess] = []
    while pending or running:
        while pending and len(running) < _CONCURRENCY:
            running.append(CaseProcess(pending.pop(), root))
            if pending and not len(pending) % _PROGRESS_INTERVAL_CASES:
                print(f"{len(pending)} cases remaining")
        time.sleep(_POLL_INTERVAL_S)
        for process in running.copy():
            if (output := process.poll()) is not None:
                running.remove(process)
                if "Traceback" in output or "bug in kvstore" in output:
                    yield f"FAILED {process.case}\n{output[-1000:]}"


def import_everything() -> None:
    """Import all modules up front, so that each fork does not have to."""
    for package in (kvstore, services, demo):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    gc.freeze()


@click.command(help=__doc__)
@click.option("--max-cases", "max_cases", default=10_000, help="Number of cases to sample.")
@click.option("--seed", default=1, show_default=True, help="Seed for sampling the cases.")
@click.option("--only", default="", help="Run only cases whose description matches this regular expression.")
@click.option("--include", default="$^", help="Also run all cases that match this regular expression.")
def main(max_cases: int, seed: int, only: str, include: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        (root / "admin").touch(0o600)
        (root / "admin").write_text(f"admin:{_SECRET}")
        cluster = Cluster(root, 1, arguments=("--admin-key", str(root / "admin"), "--with-parent"))
        cluster.start("n1")
        try:
            import_everything()
            url = f"kvstore://admin:{_SECRET}@{cluster.endpoints}"
            os.environ.update(
                SECRETS, KVSTORE_URL=url, STAFF_PASSWORD=_SECRET, SANDBOX_PSP_URL=f"http://{_DEAD_ADDRESS}"
            )
            os.environ["PAYMENT_PROVIDERS"] = PROVIDERS[0]
            os.chdir(root)
            for line in (f"access add other --timeout {PATIENCE_S}", "backup a-backup", "certs init"):
                assert kvstore_command.run(line.split()) == 0
            matching = [case for case in cases(url) if re.search(only, str(case))]
            accepted = [case for case in matching if not is_rejected_by_parser(case)]
            selected = random.Random(seed).sample(accepted, min(max_cases, len(accepted)))
            selected += [case for case in accepted if re.search(include, str(case))]
            print(f"{len(accepted)} of {len(matching)} cases pass option parsing; running {len(selected)}")
            failure_count = 0
            for failure in find_failures(selected, root):
                failure_count += 1
                print(failure)
            assert "Traceback" not in cluster.nodes["n1"].log(), cluster.nodes["n1"].log()[-3000:]
        finally:
            cluster.kill_all()
    sys.exit(1 if failure_count else 0)


if __name__ == "__main__":
    main()
