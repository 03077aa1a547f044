"""Builds both distributions, installs them into a new environment, and uses them without the checkout."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from bench.rig.environment import ROOT, SECRETS
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, wait_until
from tests.support.namespaces import isolated_shell, run

_SETTINGS = """
PAYMENT_PROVIDERS=demo.sandbox.adapter:open_sandbox
SANDBOX_PSP_API_KEY=the-api-key-of-the-installation-test
SANDBOX_PSP_WEBHOOK_SECRETS=the-webhook-secret-of-the-installation-test
"""
_PRODUCTS = """\
Handle,Title,Variant SKU,Variant Price,Variant Inventory Tracker,Variant Inventory Qty
cup,Cup,cup,12.50,shopify,5
"""


def execute(*command: object, cwd: Path, code: int = 0) -> str:
    """Run a command that cannot import from the checkout, and return its output."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(
        [*map(str, command)], cwd=cwd, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert result.returncode == code, result.stdout
    return result.stdout


def install(directory: Path) -> Path:
    """Install the store, its extra and then the shop, with the pip that comes with Python. Return their `bin`."""
    for source in (ROOT, ROOT / "deploy/kvstore-shop"):  # builds an sdist, and the wheel from it
        execute(sys.executable, "-m", "build", "--no-isolation", "--outdir=dist", source, cwd=directory)
    store, shop = sorted(directory.glob("dist/*.whl"))
    execute(sys.executable, "-m", "venv", "env", cwd=directory)
    programs = directory / "env/bin"
    options = ["--no-compile", "--constraint", ROOT / "constraints.txt"]

    execute(programs / "pip", "install", *options, store, cwd=directory)
    (site_packages,) = directory.glob("env/lib/*/site-packages")
    assert [name for name in ("services", "demo", "docs") if (site_packages / name).exists()] == []
    assert "## Logs conflict" in execute(programs / "kvstore", "docs", "operate/operations", cwd=directory)
    advice = execute(programs / "kvstore", "dev", "--data-dir=cluster", cwd=directory, code=5)
    execute(*shlex.split(advice.partition("Run: ")[2]), *options, shop, cwd=directory)
    return programs


def start(shell: Process, command: str, ready_text: str, output: Path) -> str:
    """Start a command in the background, with its pid in `$pid`, and return its output once it is ready."""
    offset = len(shell.log())
    run(shell, f"{command} >&2 & pid=$!", output)
    run(shell, "{ tail --pid=$pid -f /dev/null; echo Exited; } >&2 &", output)

    def has_outcome() -> bool:
        return any(text in shell.log()[offset:] for text in (ready_text, "Exited"))

    wait_until(ready_text, has_outcome, [shell], within_s=5 * PATIENCE_S)
    assert ready_text in shell.log()[offset:]
    return shell.log()[offset:]


def post(shell: Process, url: str, body: object, output: Path, token: str = "") -> dict:
    headers = ["Content-Type: application/json", "Idempotency-Key: 1"] + [f"Authorization: Bearer {token}"] * bool(
        token
    )
    command = ["curl", "-s", f"127.0.0.1:{url}", "-d", json.dumps(body), *(f"-H{header}" for header in headers)]
    return json.loads(run(shell, shlex.join(command), output))


def test_packages_run_the_demo_and_a_shop_without_the_checkout(tmp_path: Path) -> None:
    shell = isolated_shell(tmp_path, "curl")
    output = tmp_path / "output.txt"
    programs = install(tmp_path)
    home = tmp_path / "Ada's files"
    (home / "my-shop").mkdir(parents=True)
    (home / "my-shop/settings.env").write_text(_SETTINGS)
    (home / "products.csv").write_text(_PRODUCTS)
    (home / "own_provider.py").write_text("from demo.sandbox.adapter import open_sandbox")
    for name in ("demo.py", "services.py"):
        (home / name).write_text("raise SystemExit('imported a file of the user')")

    with shell:
        run(shell, f"unset PYTHONPATH PYTHONDONTWRITEBYTECODE {' '.join(SECRETS)}; cd {shlex.quote(str(home))}", output)
        checkout = shlex.quote(str(ROOT))
        assert run(shell, f"mount -t tmpfs none {checkout} && ls -A {checkout} && echo hidden", output) == "hidden\n"

        # The demo must not depend on an activated environment.
        log = start(shell, f"{programs}/kvstore-shop demo", "Open the shop", output)
        assert "kill the store's leader" in log
        assert f"{programs}/kvstore-shop start --email" in log
        run(shell, f". {programs}/activate", output)
        assert run(shell, "kvstore join --dev data && kvstore leave n1 --dev data", output).endswith("n2, n3, n4\n")
        assert "no violations" in run(shell, "kvstore-shop audit --provider own_provider:open_sandbox", output)
        run(shell, "kill $pid; wait", output)

        start(shell, "kvstore-shop start --email ada@example.com", "Your shop is running", output)
        start(shell, f"env {' '.join(_SETTINGS.split())} kvstore-shop demo sandbox-psp", "listening", output)
        run(shell, "kvstore-shop --shop my-shop import products.csv --currency EUR", output)
        account = {"email": "kim@example.com", "password": "violet-harbour-17"}
        post(shell, "8001/v1/users", account | {"name": "Kim", "age": 36}, output)
        token = post(shell, "8001/v1/sessions", account, output)["access_token"]
        purchase = {"lines": [{"sku": "cup", "quantity": 2}], "payment": {"token": "tok_ok"}}
        order = post(shell, "8002/v1/orders?wait=15", purchase, output, token)
        assert (order.get("total"), order.get("state")) == (2500, "confirmed"), order
