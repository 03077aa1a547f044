from __future__ import annotations

import os
import re
import shlex
import subprocess
from contextlib import chdir
from pathlib import Path

import pytest
from honcho.environ import parse_procfile

from bench.rig.environment import ROOT, SECRETS
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python, wait_until
from demo import launch
from tests.support.namespaces import isolated_shell, run

OPTIONAL_FEATURES = {
    "STORES": "2",
    "OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318",
    "MAIL_URL": "smtp://127.0.0.1:2525?from=Shop <shop@example.com>",
    "SHOP_URL": "http://127.0.0.1:8000",
    "SHOP_LANGUAGE": "de",
    "SHOP_TIME_ZONE": "Europe/Berlin",
    "SHOP_OVERLAY": "overlay",
    "SHOP_TRUSTED_PROXIES": "10.0.0.0/8",
    "PAGES_FILE_CACHE": "file-cache",
    # An origin on another machine would make the shop public, and a public shop sells nothing before its setup.
    "CORS_ORIGINS": "http://localhost:3000",
    "RETURN_ORIGINS": "http://localhost:3001",
}


def run_scenario(shell: Process, runner: str, output: Path) -> str:
    """Start a runner with its pid in `$pid`, and return its output once the scenario and its audit have passed."""
    offset = len(shell.log())
    run(shell, f"unset {' '.join(SECRETS)}; {runner} >&2 & pid=$!", output)
    run(shell, "{ tail --pid=$pid -f /dev/null; echo Runner exited; } >&2 &", output)
    outcome = re.compile("Open the shop|Runner exited")
    match = wait_until("the scenario", lambda: outcome.search(shell.log(), offset), [shell], within_s=5 * PATIENCE_S)
    assert match[0] == "Open the shop"
    return shell.log()[offset:]


def test_every_process_uses_the_launcher() -> None:
    for command in parse_procfile((ROOT / "Procfile").read_text()).processes.values():
        assert command.startswith("python -m demo.launch ")


def test_launcher_provides_keys_and_defaults_and_unsets_store_url(tmp_path: Path) -> None:
    variables = {"PYTHONPATH": str(ROOT), "STORES": "2", "KVSTORE_URL": "other:1", "PAYMENT_PROVIDERS": "stripe"}
    with chdir(tmp_path):
        launch.claim_data_directory(2)
    for directory in (tmp_path / "data", tmp_path / "data/users-store"):
        directory.mkdir(exist_ok=True)
        (directory / "cluster.json").write_text('{"endpoints": "127.0.0.1:7424"}')
    script = 'echo "ENDPOINTS ${KVSTORE_URL-unset} $PAYMENT_PROVIDERS $BANK_TRANSFER_INSTRUCTIONS"'
    command = python("demo.launch", "--if-two-stores", "sh", "-c", script)
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, timeout=PATIENCE_S)
    assert output.startswith(b"127.0.0.1:7424 unset stripe Linden & Lark")
    for key in ("access/admin", "access/redis", "users-store/access/admin"):
        assert (tmp_path / "data" / key).is_file()


def test_launcher_gives_up_without_a_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(launch, "_STORE_TIMEOUT_S", 0)
    with pytest.raises(SystemExit, match="store is not running"):
        launch.launch(["false"])


@pytest.mark.slow
def test_honcho_sells_with_new_and_existing_data(tmp_path: Path) -> None:
    output = tmp_path / "output.txt"
    with isolated_shell(tmp_path) as shell:
        for reserved in (3, 6):  # each run leaves unpaid orders for three cups
            log = run_scenario(shell, "KVSTORE_URL=other:1 honcho start", output)
            assert f"on hand, {reserved} reserved: three cups across two orders" in log
            run(shell, "kill $pid; wait", output)
        assert "sending SIGKILL" not in shell.log()
    assert not (tmp_path / "data/users-store").exists()


@pytest.mark.slow
def test_demo_restarts_with_any_members(tmp_path: Path) -> None:
    output = tmp_path / "output.txt"
    with isolated_shell(tmp_path) as shell:
        run_scenario(shell, "kvstore-shop demo", output)
        run(shell, "for node in n1 n2 n3; do kvstore join --dev data; kvstore leave $node --dev data; done", output)
        assert output.read_text().endswith("n3 has left; members: n4, n5, n6\n")
        run(shell, "kill $pid; wait", output)
        assert "kill the store's leader" in run_scenario(shell, "kvstore-shop demo", output)
        run(shell, "kvstore leave n4 --dev data; kill $pid; wait", output)
        assert "would not form a majority" in run_scenario(shell, "kvstore-shop demo", output)


@pytest.mark.slow
def test_scenario_passes_with_optional_features_enabled(tmp_path: Path) -> None:
    output = tmp_path / "output.txt"
    spans = tmp_path / "spans.txt"
    variables = shlex.join(f"{name}={value}" for name, value in OPTIONAL_FEATURES.items())
    count_emails = """python -c 'import smtplib; print(int(smtplib.SMTP("127.0.0.1", 2525, "test").noop()[1]))'"""
    with isolated_shell(tmp_path) as shell:
        run(shell, "python -m tests.support.fakes.collector &", spans)
        run(shell, "mkdir overlay file-cache; python -m bench.sale.mail_server 2525 >&2 &", output)
        run_scenario(shell, f"env {variables} kvstore-shop demo", output)
        wait_until("the worker's spans", lambda: "job payment" in spans.read_text(), [shell])
        wait_until("an email", lambda: int(run(shell, count_emails, output)), [shell])
    assert (tmp_path / "data/users-store/n1").is_dir()
