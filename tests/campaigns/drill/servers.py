"""Machines that run the commands in docs/operate/deploy*.md and the units in deploy/systemd.

Paths are rewritten into each server's directory, and addresses into the drill's network. `systemctl`, `journalctl`,
`ssh` and `scp` are faked. Everything runs as one user, so file ownership and unit hardening are not tested.
"""

from __future__ import annotations

import asyncio
import fnmatch
import os
import re
import shutil
import sys
from itertools import groupby
from pathlib import Path
from typing import Final

from bench.rig.environment import ROOT, working_directory
from bench.rig.patience import PATIENCE_S, until
from bench.rig.process import Process
from services.admin.own_shop.layout import read_settings
from tests.campaigns.drill.machines import Machine, Program

DEPLOY_GUIDES: Final = "\n".join(page.read_text() for page in sorted(ROOT.glob("docs/operate/deploy*.md")))
_UNITS: Final = ROOT / "deploy/systemd"
# The documented 10.0.0.1 becomes 10.77.0.31, and so on.
_DOC_PREFIX = "10.0.0."
_REAL_PREFIX = "10.77.0.3"
_HOST_OFFSET = 30
_SYSTEM_PATH: Final = r"/(?=(etc|opt|srv|var)/)"
# $ROOT is the directory of the machine on which a command runs, and $SERVERS contains all of them.
_FAKE_COMMANDS: Final = """
chgrp() { :; }
ssh() { ROOT=$SERVERS/m${1: -1} bash -euc "$2"; }
scp() { to=${*: -1}; host=${to%%:*}; cp "${@:1:$#-1}" "$SERVERS/m${host: -1}${to#*:}"; }
export -f chgrp
"""


def code_blocks(title: str, guides: str = DEPLOY_GUIDES) -> list[str]:
    """Return the code blocks under a heading, which must occur exactly once in the deployment guides."""
    (section,) = (section for section in re.split(r"(?m)^#+ ", guides) if section.startswith(f"{title}\n"))
    return re.findall(r"(?ms)^```\n(.*?)^```$", section)


async def shell(commands: str, root: Path) -> str:
    """Run commands in a machine's directory and return their output. Raises AssertionError if one fails."""
    script = re.sub(rf"(?<=\s){_SYSTEM_PATH}|(?<=cd )/(?= )", "$ROOT/", commands).replace(_DOC_PREFIX, _REAL_PREFIX)
    working_directory()  # this sets PYTHONPATH
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    process = await asyncio.create_subprocess_exec(
        "bash", "-euo", "pipefail", "-c", _FAKE_COMMANDS + script, cwd=root,
        env={**os.environ, "PATH": path, "ROOT": str(root), "SERVERS": str(root.parent)},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, f"on {root.name}:\n{commands}\n{output}"
    return output


class _Unit(Process):
    has_own_session = False  # as for `Program`


class Server(Machine):
    """The documented machine 10.0.0.`number`, after `install.sh`. `units` maps unit names to their processes."""

    def __init__(self, number: int, path: Path) -> None:
        super().__init__(f"m{number}", _HOST_OFFSET + number, path)
        for directory in ("etc/kvstore/certs", "etc/systemd/system", "opt", "srv", "var/lib"):
            (self.path / directory).mkdir(parents=True)
        shutil.copytree(_UNITS, self.path / "opt/kvstore/deploy/systemd")
        for settings in _UNITS.glob("*.env"):
            shutil.copy(settings, self.path / "etc/kvstore")
        routes = [f"{port}=127.0.0.1" for port in (8000, 8001, 8002)]
        self.units: dict[str, Process] = {
            "nginx": Program(self, "nginx", "tests.campaigns.drill.proxy", self.address, *routes)
        }

    async def run(self, commands: str) -> None:
        for is_systemd, lines in groupby(commands.splitlines(), lambda line: line.startswith(("systemctl", "journal"))):
            if not is_systemd:
                await shell("\n".join(lines), self.path)
                continue
            for line in lines:
                await self._systemd(line)

    async def _systemd(self, line: str) -> None:
        if match := re.fullmatch(r'journalctl .* (\S+) +# until it says "(.*)"', line):
            await until(lambda: self.units[match[1]].has_logged(match[2]), PATIENCE_S)
            return
        verb, *names = (word.strip("'") for word in line.replace(" --now", "").split()[1:])
        assert verb in ("start", "enable", "stop", "disable", "daemon-reload"), line
        for name in names:
            if verb in ("stop", "disable"):
                await asyncio.gather(*(self.units[unit].terminate() for unit in fnmatch.filter(self.units, name)))
            elif not name.endswith(".timer"):
                self.units[name] = self._unit(name).start()

    def _unit(self, name: str) -> Process:
        drop_ins = list(self.path.glob("etc/systemd/system/*/*"))
        assert not drop_ins, f"{name} would start with leftover single-machine drop-ins: {drop_ins}"
        unit = dict(re.findall(r"(?m)^(\w+)=(.*)", (_UNITS / f"{name}.service").read_text().replace("\\\n", "")))
        state = self.path / "var/lib" / unit["StateDirectory"]
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        settings = read_settings(Path(self._rewrite(unit["EnvironmentFile"])))
        command = re.sub(r"/opt/[\w-]+/\.venv/bin", "$PROGRAMS", unit["ExecStart"]).replace("$$", "$")
        environment = {key: self._rewrite(value) for key, value in settings.items()}
        return _Unit(
            self.path / f"{name}.log", [*self.wrapper, "sh", "-c", f"exec {self._rewrite(command)}"], directory=state,
            environment={**environment, "PROGRAMS": str(Path(sys.executable).parent), "KVSTORE_CLUSTER_FILE": None},
        )  # fmt: skip

    def _rewrite(self, text: str) -> str:
        return re.sub(rf"(?<![\w/]){_SYSTEM_PATH}", f"{self.path}/", text).replace(_DOC_PREFIX, _REAL_PREFIX)

    def set_variables(self, file: str, lines: str) -> None:
        """Replace or add variables in a file under /etc/kvstore."""
        path = self.path / "etc/kvstore" / file
        names = tuple(re.findall(r"(?m)^\w+=", lines))
        unchanged = [line for line in path.read_text().splitlines() if not line.startswith(names)]
        path.write_text("\n".join([*unchanged, lines]))

    def kill_all(self) -> None:
        for unit in self.units.values():
            unit.kill()
