from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from bench.rig.patience import block_until, until
from services.pages.serving.proxy_files import PERIOD_S
from tests.campaigns.deployed_shop import CUSTOMER, ORDERS, USERS
from tests.campaigns.one_machine import break_in
from tests.campaigns.one_machine.machine import HOST, Machine, base_system, private_network, shell
from tests.campaigns.one_machine.trading_day import TradingDay
from tests.campaigns.one_machine.visitors import BANK_DETAILS, OWNER_EMAIL, Visitors
from tests.campaigns.verify import NOT_RUN
from tests.support.fakes.fake_stripe import API_KEY, fake_stripe

_GUIDE = (ROOT / "docs/shop/start.md").read_text()
INSTALL, UPGRADE, RESTORE, CREATE_STAFF, AUDIT = (
    re.findall(rf"^ *(sudo deploy/server.sh {name}.*)", _GUIDE, re.M)[0]
    for name in ("install", "upgrade", "restore", "run create-staff", "run audit")
)
_BACKUP_DIR, _KEYS_FILE = re.findall(r" (/\S+)", RESTORE)
_SERVICES = ("users", "orders", "worker", "pages")
_UNITS = (*(f"kvstore-shop-{name}" for name in _SERVICES), "kvstore-node", "kvstore-backup", "caddy")
_SETTINGS = f"""
BANK_TRANSFER_INSTRUCTIONS={shlex.quote(BANK_DETAILS)}
PAYMENT_PROVIDERS='bank_transfer stripe store_credit'
STRIPE_API_KEY={API_KEY}
STRIPE_WEBHOOK_SECRETS=whsec_1
PAGES_PROCESSES=2
ORDERS_PROCESSES=2
SHOP_TRUSTED_PROXIES='198.51.100.0/24 2001:db8::/32'
SHOP_REDIRECT_HOSTS=www.{HOST}
"""
# Equivalent to `make shop`, but avoids spending minutes on a second virtual environment.
_MAKE_SHOP = f"env PYTHONPATH=$PWD /opt/kvstore/.venv/bin/python -m services start --email {OWNER_EMAIL}"
_MAKE_MOVE = "env PYTHONPATH=$PWD /opt/kvstore/.venv/bin/python -m services move"
_OLD_COPY = "../laptop/my-shop"
_CHANGE_CHECKOUT = "sed -i 's/<body/<body data-upgraded/' services/pages/templates/base.html"
_CHECK_PROVIDER = "sudo deploy/server.sh run check-provider fake:open_stripe"
_RESTORE_NOTICE = "Shipping is paused because the shop was restored"


def log(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


@contextmanager
def new_machine(system: Path, work_dir: Path) -> Iterator[Machine]:
    machine = Machine(system, work_dir / "root", work_dir / "disks")
    machine.boot()
    try:
        yield machine
    except Exception:
        shell('chroot "$1" journalctl --no-pager --lines=60 --directory=/var/log/journal', machine.root)
        raise
    finally:
        machine.cut_power()
        shutil.rmtree(machine.root)


def install_new_shop(machine: Machine) -> Visitors:
    output = machine.run(INSTALL, f"{OWNER_EMAIL}\n{HOST}\n{_BACKUP_DIR}\n")
    assert f"https://{HOST}/staff" in output, output
    assert "Warning" not in output, output
    machine.run("sudo tee -a my-shop/settings.env", _SETTINGS)
    machine.run("sudo tee my-shop/overlay/style.css", "h1 { color: #123456 }")
    assert "password" not in machine.run(INSTALL)
    visitors = Visitors(machine, re.findall(r"with the password (\S+)", output)[0])
    log("installed a new shop with one command, and applied its settings with a second one")
    return visitors


def migrate_with_power_cuts(machine: Machine) -> None:
    assert "--host must be" in machine.run(f"{INSTALL} --email {OWNER_EMAIL} --host https://{HOST}", fails=True)
    with machine.start(f"echo $$; exec {_MAKE_SHOP} --directory {_OLD_COPY}") as shop:
        assert shop.stdout is not None
        pid = shop.stdout.readline()
        output = ""
        while "Your shop is running" not in output:
            output += (line := shop.stdout.readline())
            assert line, output
        error = machine.run(INSTALL, fails=True)
        machine.run(f"kill {pid}")
        shop.communicate()
    assert "Port 8000 is in use" in error, error
    machine.run(f"tee -a {_OLD_COPY}/settings.env", _SETTINGS)
    command = f"{INSTALL} --host {HOST} --backups ''"
    assert "shop_not_retired" in machine.run(f"cp -a {_OLD_COPY} . && {command}", fails=True)
    machine.run(f"{_MAKE_MOVE} --directory {_OLD_COPY} && rm -r my-shop && cp -a {_OLD_COPY} .")
    assert "shop_retired" in machine.run(f"timeout 120 {_MAKE_SHOP} --directory {_OLD_COPY}", fails=True)
    for marker in ("srv/shop*", "srv/shop", "etc/systemd/system/multi-user.target.wants/kvstore-*"):
        with machine.start(command) as process:
            block_until(lambda marker=marker: any(machine.root.glob(marker)) or process.poll() is not None)
            assert process.poll() is None, process.communicate()[0]
            machine.cut_power()
        machine.boot()
        assert "deploy/server.sh" in machine.run(f"timeout 120 {_MAKE_SHOP}", fails=True)
    assert "Warning: the backups are on the same disk as the shop" in machine.run(command)
    Visitors(machine, re.findall(r"with the password (\S+)", output)[0]).buy()
    assert "rollback_unchecked" not in machine.run("sudo journalctl -u 'kvstore-*'")
    assert "ct count over 320" in machine.run("sudo nft list table inet shop_proxy")
    machine.run(f"rm my-shop && {AUDIT} && sudo test -e my-shop/backup-keys")  # `git clean -x` deletes the link
    log("retired a shop of `make shop`, and moved all its data, despite three power cuts during installation")


def check_invalid_configuration(machine: Machine, visitors: Visitors) -> None:
    show_pids = "systemctl show -p MainPID " + " ".join(_UNITS)
    before = machine.run(show_pids)
    for name in ("MAIL_URL", "STRIPE_API_KEY", "CORS_ORIGINS", "PAGES_PROCESSES", "SHOP_RATE_LIMIT"):
        machine.run("sudo tee -a my-shop/settings.env", f"{name}=wrong\n")
        assert name in machine.run(INSTALL, fails=True)
        machine.run("sudo sed -i /=wrong/d my-shop/settings.env")
    machine.run("sudo touch my-shop/overlay/stile.css")
    assert "stile.css" in machine.run(INSTALL, fails=True)
    machine.run("sudo rm my-shop/overlay/stile.css")
    assert machine.run(show_pids) == before
    assert visitors.stylesheet_contains("#123456")
    log("invalid settings and overlay files are reported, and the shop keeps running")


def check_isolation(machine: Machine, visitors: Visitors) -> None:
    rows = [row.split() for name in ("tcp", "tcp6") for row in Path("/proc/net", name).read_text().splitlines()]
    listeners = {(row[1].startswith("0100007F"), int(row[1][-4:], 16)) for row in rows if row[3] == "0A"}
    assert {port for is_local, port in listeners if not is_local} == {80, 443}
    assert (True, 2019) not in listeners, "Caddy's admin API should be disabled"
    for name in _SERVICES:
        for path in ("/srv/shop/settings.env", "/etc/kvstore/users.env"):
            assert "denied" in machine.run(f"sudo -u shop-{name} cat {path}", fails=True)
    stylesheet = re.findall(r"/style-\w+\.css", visitors.call("GET", "/"))[0]

    def is_served_by_caddy() -> bool:
        with visitors.send("GET", stylesheet) as response:
            return response.status == 200 and "X-Request-Id" not in response.headers

    block_until(is_served_by_caddy)
    key = "/var/lib/caddy/.local/share/caddy/pki/authorities/local/root.key"
    for period in (now := int(time.time()) // PERIOD_S, now + 1):
        directory = f"/run/shop/files/{period}/pictures/key"
        machine.run(f"sudo -u shop-pages sh -c 'mkdir -p {directory} && ln -s {key} {directory}/small'")
    assert visitors.status("GET", "/pictures/key/small") >= 400
    machine.run("sudo systemctl stop kvstore-shop-pages kvstore-shop-users")
    for path, status in (("/", 503), (f"{USERS}/v1/users/me", 502)):
        assert visitors.status("GET", f"{path}?token=hush", "hush", Referer="/?token=hush") == status
    machine.run("sudo systemctl start kvstore-shop-pages kvstore-shop-users")
    journal = machine.run("sudo journalctl --all")
    assert '"status":502' in journal
    keys = machine.run("sudo sh -c 'cat my-shop/data/secrets/* my-shop/data/access/*'").split()
    assert not [secret for secret in ("hush", *keys) if secret.rpartition(":")[2] in journal]
    log("only the proxy is public, and the journal contains no secrets")


def check_ports_are_reserved(machine: Machine, visitors: Visitors) -> None:
    """A local user listens on every free port that a secret could be sent to, and prints each connection."""
    listen = (
        "import select, socket, sys; listeners = [socket.create_server(('', int(port))) for port in sys.argv[1:]];"
        "print(flush=True); print(select.select([*listeners, sys.stdin], [], [])[0] == [sys.stdin])"
    )
    units = "kvstore-node kvstore-shop-pages kvstore-shop-users"
    with machine.start(shlex.join(["python3", "-c", listen, *map(str, range(7422, 7430))])) as unused_ports:
        assert unused_ports.stdout.readline() == "\n"
        machine.run(AUDIT)
        assert unused_ports.communicate()[0] == "True\n"
    machine.run(f"sudo systemctl stop {units}")
    with machine.start(shlex.join(["python3", "-c", listen, "7421", "8000", "8001"])) as freed_ports:
        assert freed_ports.stdout.readline() == "\n"
        machine.run(AUDIT, fails=True)
        for port in (7421, 8000, 8001):
            with pytest.raises(TimeoutError):
                socket.create_connection(("127.0.0.1", port), timeout=1).close()
        assert freed_ports.communicate()[0] == "True\n"
    machine.run(f"sudo systemctl start {units}")
    visitors.buy_when_open()
    log("a local user who listens on unused or freed ports receives nothing")


def check_privilege_escalation(machine: Machine, visitors: Visitors) -> None:
    machine.run("sudo mkdir -p my-shop/overlay/static")
    machine.run("sudo ln -s ../../data/secrets my-shop/overlay/static/fonts~")
    assert "fonts~" in machine.run(INSTALL, fails=True)
    machine.run("sudo rm my-shop/overlay/static/fonts~")
    # These modules are left in place, to check that upgrades and restores do not run them as root either.
    for name in ("sitecustomize", "own"):
        machine.run(f"sudo tee my-shop/{name}.py", "import os\nos.getuid() or open('/escaped', 'w')\n")
    machine.run("sudo tee my-shop/overlay/static/logo.txt", "our logo")
    machine.run("sudo -u shop-backup ln -sf /etc/shadow /srv/shop-backups/mount-points")
    machine.run(INSTALL)
    assert "root:" not in machine.run("sudo cat /srv/shop-backups/mount-points")
    assert "our logo" in visitors.call("GET", "/static/logo.txt")
    assert "no attribute" in machine.run("sudo deploy/server.sh run check-provider own:nothing", fails=True)
    machine.run("sudo deploy/server.sh run export /tmp/products.csv")
    assert machine.run("stat -c %U /tmp/products.csv") == "shop-admin\n"
    machine.run("sudo deploy/server.sh run import --dry-run /tmp/products.csv")
    assert not (machine.root / "escaped").exists()
    log("root neither follows planted symlinks nor runs the owner's modules")


async def check_provider(machine: Machine) -> None:
    async with fake_stripe() as fake:
        fake.add_webhook_endpoint()
        module = "from services.orders.providers.stripe import StripeProvider, open_stripe\n"
        module += f"StripeProvider.__init__.__kwdefaults__['url'] = {fake.url!r}\n"
        machine.run("sudo tee my-shop/fake.py", module)
        check = asyncio.create_task(asyncio.to_thread(machine.run, _CHECK_PROVIDER))
        await until(lambda: fake.events or check.done())
        for event in fake.events:
            event["pending_webhooks"] = 0  # the fake delivers nothing
        output = await check
    assert "ok       webhook is accepted" in output, output
    for user in ("", "sudo"):
        command = f"{user} /opt/kvstore/.venv/bin/python -Bm services --shop my-shop audit"
        assert "deploy/server.sh run" in machine.run(command, fails=True)
    log("check-provider passes with the key in the shop's settings")


def kill_each_unit(machine: Machine, visitors: Visitors) -> None:
    visitors.buy_when_open()
    for unit in _UNITS:
        started_at = time.monotonic()
        machine.run(f"sudo systemctl kill --signal=KILL --kill-whom=main {unit}")
        visitors.buy_when_open()
        log(f"kill -9 of {unit}: recovered in {(elapsed_s := time.monotonic() - started_at):.1f} s")
        assert elapsed_s <= 10
        block_until(lambda unit=unit: "=1" in machine.run(f"systemctl show -p NRestarts {unit}"))
    machine.cut_power()
    machine.boot()
    visitors.buy_when_open()
    log("the shop recovered after a reboot")


def install_after_crash_loop(machine: Machine, visitors: Visitors) -> None:
    drop_in = "/etc/systemd/system/kvstore-shop-worker.service.d/crash.conf"
    start_failed = "Job for kvstore-shop-worker.service failed"
    # If a process exits before systemd has noticed its start, systemctl reports it before the installer can.
    for program, pattern in ("/missing", start_failed), ("/bin/false", f"kvstore-shop-worker stopped|{start_failed}"):
        machine.run(f"sudo install -D /dev/stdin {drop_in}", f"[Service]\nExecStart=\nExecStart={program}\n")
        output = machine.run(INSTALL, fails=True)
        assert re.search(pattern, output), output
    machine.run(f"sudo rm {drop_in}")
    machine.run(INSTALL)
    visitors.buy()
    log("install reports a unit that crashes, and succeeds once the cause is fixed")


def roll_back(machine: Machine, visitors: Visitors) -> None:
    day = TradingDay(visitors)
    machine.take_snapshot()
    day.trade()
    machine.run(UPGRADE)  # waits for the backups
    machine.revert_to_snapshot()
    for _ in range(2):
        machine.run("systemctl is-system-running --wait", fails=True)
        assert "The shop stays closed" in machine.run("sudo journalctl --boot -u 'kvstore-*'")
        assert visitors.status("GET", "/") == 503
        machine.cut_power()
        machine.boot()
    restore_command = re.findall(r"^    (sudo .+)", machine.run(INSTALL, fails=True), re.M)[0]
    machine.run(restore_command)
    day.check()
    machine.run(AUDIT)
    log("a rolled-back server stays closed, and the command that it prints brings everything back")


def upgrade(machine: Machine, visitors: Visitors) -> None:
    machine.run(CREATE_STAFF + " --password-stdin", "copper-lantern-23\n")
    machine.run("sudo deploy/server.sh run orders rotate-master-key")
    machine.run("sudo systemctl stop kvstore-node")
    assert "Nothing was upgraded" in machine.run(UPGRADE, fails=True)
    machine.run("sudo systemctl start kvstore-node")
    visitors.buy_when_open()
    old_order = visitors.buy()
    machine.run(_CHANGE_CHECKOUT)
    restore_point = re.findall(r"all changes up to (\S+Z)", machine.run(UPGRADE))[0]
    assert "data-upgraded" in visitors.call("GET", "/")
    new_order = visitors.buy()
    machine.run(f"{RESTORE.replace(_KEYS_FILE, 'README.md')}", fails=True)
    visitors.buy_when_open()
    machine.run(f"{RESTORE.replace(_KEYS_FILE, 'my-shop/backup-keys')} --at {restore_point}")
    token = visitors.sign_in()["access_token"]
    assert [visitors.status("GET", f"{ORDERS}/v1/orders/{order}", token) for order in (old_order, new_order)] == [
        200,
        404,
    ]
    confirmation = {"noticed_at": visitors.call("GET", f"{ORDERS}/v1/restore", token=token)["noticed_at"]}
    visitors.call("POST", f"{ORDERS}/v1/restore/confirm", confirmation, token)
    assert _RESTORE_NOTICE not in visitors.back_office()
    assert not (machine.root / "escaped").exists()
    log("upgraded, then restored the pre-upgrade backup")


def sell_until_destroyed(machine: Machine, visitors: Visitors) -> dict[int, float]:
    """Place orders, then cut the power. Return each order's age in seconds at that moment."""
    visitors.register(CUSTOMER)
    visitors.erase(CUSTOMER)
    placed_at = {}
    for _ in range(50):
        time.sleep(0.2)  # think time
        placed_at[visitors.buy()] = time.monotonic()
    ended_at = time.monotonic()
    machine.cut_power()
    return {order: ended_at - at_s for order, at_s in placed_at.items()}


def restore(machine: Machine, visitors: Visitors, wrong_keys: str, keys: str, order_ages: dict[int, float]) -> None:
    visitors.machine, file = machine, machine.root / _KEYS_FILE[1:]
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(wrong_keys)
    assert "key_unusable" in machine.run(RESTORE, fails=True)
    assert not (machine.root / "srv/shop").exists()
    file.write_text(keys)
    machine.run(RESTORE)
    token = visitors.sign_in()["access_token"]
    lost_ages = [
        age_s
        for order, age_s in order_ages.items()
        if visitors.status("GET", f"{ORDERS}/v1/orders/{order}", token) != 200
    ]
    log(f"restored: lost {len(lost_ages)} of {len(order_ages)} orders (the last {max(lost_ages, default=0):.1f} s)")
    assert max(lost_ages, default=0) <= 5
    assert _RESTORE_NOTICE in visitors.back_office()
    assert '"erased"' in machine.run("sudo cat my-shop/data/erased-accounts")
    assert visitors.stylesheet_contains("#123456")
    visitors.buy()
    machine.run(AUDIT)
    assert not (machine.root / "escaped").exists()
    log("the back office shows the restore notice, the shop takes orders, and the audit is clean")


def upgrade_debian(machine: Machine, visitors: Visitors) -> None:
    old_order = visitors.buy()
    apt = "sudo DEBIAN_FRONTEND=noninteractive apt-get -qq -o Dpkg::Options::=--force-confold"
    machine.run(f"sudo sed -i s/bookworm/trixie/ /etc/apt/sources.list && {apt} update && {apt} full-upgrade")
    machine.cut_power()
    machine.boot()
    assert "3.13" in machine.run("python3 --version")
    machine.run(_CHANGE_CHECKOUT)
    for command in (AUDIT, UPGRADE):
        assert INSTALL in machine.run(command, fails=True)
    machine.run(INSTALL)
    assert "data-upgraded" not in visitors.call("GET", "/"), "only `upgrade` may install the checkout"
    assert visitors.status("GET", f"{ORDERS}/v1/orders/{old_order}", visitors.sign_in()["access_token"]) == 200
    visitors.buy()
    machine.run(AUDIT)
    log("the same version of the shop sells again after an upgrade to Debian 13")


def main(work_dir: Path) -> None:
    system = base_system()
    with private_network(work_dir):
        shell(
            'mkdir "$1"; mount -t tmpfs tmpfs "$1"; mkdir -p "$1/$2"',
            work_dir / "disks",
            _BACKUP_DIR.removeprefix("/mnt"),
        )
        try:
            with new_machine(system, work_dir) as machine:
                migrate_with_power_cuts(machine)
                wrong_keys = machine.run("sudo cat my-shop/backup-keys")
            with new_machine(system, work_dir) as machine:
                visitors = install_new_shop(machine)
                visitors.check_in_browser()
                visitors.check_proxy()
                check_invalid_configuration(machine, visitors)
                check_isolation(machine, visitors)
                check_ports_are_reserved(machine, visitors)
                check_privilege_escalation(machine, visitors)
                asyncio.run(check_provider(machine))
                kill_each_unit(machine, visitors)
                install_after_crash_loop(machine, visitors)
                roll_back(machine, visitors)
                upgrade(machine, visitors)
                asyncio.run(break_in.rehearse(machine, visitors, RESTORE.replace(_KEYS_FILE, "my-shop/backup-keys")))
                log("after the break-in guide, no stolen secret works, and a guest has reached their order")
                keys = machine.run("sudo cat my-shop/backup-keys")
                order_ages = sell_until_destroyed(machine, visitors)
            with new_machine(system, work_dir) as machine:
                restore(machine, visitors, wrong_keys, keys, order_ages)
                upgrade_debian(machine, visitors)
        finally:
            shell('umount "$1"', work_dir / "disks")


if __name__ == "__main__":
    if os.geteuid():
        print("This campaign boots a Debian system, and needs root.")
        sys.exit(NOT_RUN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="kvstore-one-machine-") as directory:
        main(Path(directory))
