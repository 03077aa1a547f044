"""A restore moves the shop to a new server, and the old one is later switched on again."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from bench.rig.environment import ROOT
from kvstore.unstable import format_time
from services.admin.own_shop import advice, restore, server
from services.admin.own_shop.archive import ERASURES, MASTER_KEYS
from services.admin.own_shop.layout import SETTINGS, read_settings, replaced_directories
from services.shared.store.ids import now_ms
from tests.services.admin.backup_machine import FIRST_KEY, ROTATED_KEY, Machine, machine, write_manifest

__all__ = ["machine"]


@pytest.fixture
def restore_store(monkeypatch: pytest.MonkeyPatch) -> Mock:
    now = format_time(now_ms())
    monkeypatch.setattr(restore, "_restore_store", mock := Mock())
    mock.return_value = {"time": now, "backup_end": now, "label": "1"}
    return mock


def back_up(machine: Machine, lineage: str, first_days_ago: float, last_days_ago: float) -> None:
    """Write the backups of a cluster. `lineage` is its id, followed by those of its ancestors."""
    ancestors = tuple(lineage.split())
    generation = machine.backup.generation(ancestors[0])
    write_manifest(generation, last_days_ago, ancestors, days=first_days_ago - last_days_ago)
    machine.write("settings.env", f"SERVER={ancestors[0]}")
    assert machine.backup.save_files(generation) == ""


def at(days_ago: float) -> str:
    return f"--at={format_time(now_ms() - int(days_ago * 86_400_000))}"


def printed_commands(output: str) -> list[list[str]]:
    assert "[backup_history_unclear]" in output
    return [shlex.split(line) for line in re.findall(r"^    (.+)", output, re.M)]


def run_restore(command: list[str]) -> None:
    program, name, *arguments = command[: command.index("&&")]
    assert (Path(program).name, name) == ("kvstore-shop", "restore")
    result = CliRunner().invoke(restore.main, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output


def restored_cluster(restore_store: Mock) -> str:
    return Path(restore_store.call_args.args[0][0]).parent.name.partition("-")[0]


@pytest.mark.parametrize("days_ago", [None, 3, 1.5])
@pytest.mark.parametrize("old_period", [(6, 1), (6, 2.5), (1.2, 1)], ids=["newest", "briefly", "expired"])
def test_owner_chooses_between_the_servers(
    machine: Machine, restore_store: Mock, old_period: tuple[float, float], days_ago: float | None
) -> None:
    back_up(machine, "new old", 4, 2)
    back_up(machine, "old", *old_period)
    commands = printed_commands(machine.restore(*[at(days_ago)] if days_ago else [], code=1))
    assert replaced_directories(machine.shop_dir) == []
    assert ("--at" in commands[0]) == (days_ago == 3), "a time is repeated only if that history covers it"
    for command, cluster in zip(commands, ("new", "old"), strict=True):
        run_restore(command)
        assert restored_cluster(restore_store) == read_settings(machine.shop_dir / SETTINGS)["SERVER"] == cluster


def test_no_choice_is_needed_before_the_move_or_after_the_next_restore(machine: Machine, restore_store: Mock) -> None:
    back_up(machine, "new old", 4, 2)
    back_up(machine, "old", 6, 1)
    machine.restore(at(5))
    assert restored_cluster(restore_store) == "old"
    back_up(machine, "chosen new old", 0.5, 0)
    machine.restore()
    assert restored_cluster(restore_store) == "chosen"
    assert "[history_unknown]" in machine.restore("--history", "typo", code=1)


def test_mistaken_restore_and_trial_do_not_block_the_next(machine: Machine, restore_store: Mock) -> None:
    back_up(machine, "old", 6, 4)
    back_up(machine, "mistake old", 3, 2)
    machine.restore("--trial", "--directory", str(machine.path / "trial"))
    machine.restore(at(4.5))
    assert restored_cluster(restore_store) == "old"
    back_up(machine, "corrected old", 1, 0.5)
    machine.restore()
    assert restored_cluster(restore_store) == "corrected"
    back_up(machine, "mistake old", 3, 0)  # not an ancestor of its replacement
    assert len(printed_commands(machine.restore(code=1))) == 2


def test_planted_name_is_not_offered(machine: Machine, restore_store: Mock) -> None:
    back_up(machine, "old", 6, 0)
    back_up(machine, "$(planted) old", 4, 2)
    assert "$(planted)" not in machine.restore()


def test_printed_commands_pass_every_option_on(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    back_up(machine, "new old", 4, 2)
    back_up(machine, "old", 6, 1)
    monkeypatch.chdir(machine.path)
    keys = shutil.copy("backup-keys", '$(keys) `of` "Ann\'s" shop')
    options = [f"--from={machine.disk}", f"--keys={keys}", "--keep-current-files", at(3)]
    expected = restore.main.make_context("", [*options, "--history=new"]).params

    package = printed_commands(CliRunner().invoke(restore.main, options).output)[0]
    program, name, *arguments = package[: package.index("&&")]
    assert (Path(program).name, name) == ("kvstore-shop", "restore")
    assert restore.main.make_context("", arguments).params == expected

    make = printed_commands(CliRunner().invoke(restore.main, options, env={"SHOP_RUN_BY_MAKE": "1"}).output)[0]
    (python := machine.path / "python").write_text('#!/bin/sh\nprintf "%s\\n" "$@"')
    python.chmod(0o700)
    command = [*make[: make.index("&&")], "-s", "-f", str(ROOT / "Makefile"), "-o", ".venv/installed-to-run", "BIN=."]
    arguments = subprocess.check_output([*command, "--no-print-directory"], text=True).splitlines()
    assert restore.main.make_context("", arguments[3:]).params == expected

    monkeypatch.setattr(advice, "SERVER_DIR", machine.shop_dir)
    refusal = CliRunner().invoke(restore.main, [*options, "--draft-only", f"--directory={machine.shop_dir}"])
    sudo = printed_commands(refusal.output)[0]
    assert sudo[:3] == ["sudo", "deploy/server.sh", "restore"]
    arguments = list(server._restore_arguments(server.restore.make_context("", [*sudo[3:], "--my-shop=."]).params))
    assert restore.main.make_context("", arguments).params == expected | {"keys_file": machine.path / keys}


@pytest.mark.slow
async def test_orders_since_the_move_survive_the_old_server(machine: Machine) -> None:
    async def sell(order: str) -> set[str]:
        machine.write("settings.env", f"SERVER={order}")
        async with machine.run() as store:
            await store.put(f"order/{order}", order)
            await machine.wait_for_backup()
            return {record.text async for record in store.scan(prefix="order/")}

    await sell("before")
    machine.restore()
    await sell("moved")
    shutil.rmtree(machine.shop_dir)
    replaced_directories(machine.shop_dir)[0].rename(machine.shop_dir)
    machine.write(MASTER_KEYS[0], f"{ROTATED_KEY}\n")
    machine.write(ERASURES, "stray\n")
    await sell("stray")
    replacement, old_server = printed_commands(machine.restore(code=1))

    run_restore(old_server)
    assert await sell("mistake") == {"before", "stray", "mistake"}
    for segment in machine.shop_dir.glob("data/n1/wal/*.wal"):
        os.utime(segment, (0, time.time() + 3600))
    refusal = machine.restore(*replacement[2 : replacement.index("&&")], code=1)
    (command,) = re.findall(r"^    (.+ --allow-data-loss .+)", refusal, re.M)
    run_restore(shlex.split(command))
    assert read_settings(machine.shop_dir / SETTINGS)["SERVER"] == "moved"
    assert (machine.shop_dir / MASTER_KEYS[0]).read_text().split() == [FIRST_KEY, ROTATED_KEY]
    assert "stray" in (machine.shop_dir / ERASURES).read_text()
    assert await sell("later") == {"before", "moved", "later"}
