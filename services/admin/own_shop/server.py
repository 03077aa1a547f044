"""The Python half of `deploy/server.sh`: runs a shop directory (`layout.py`) under the systemd units in `deploy/`.

The directory moves to /srv/shop, which only root can enter, and `my-shop` becomes a symlink to it. It remains the
single source of truth: every installation regenerates /etc/kvstore/*.env and /opt/shop from it, so an interrupted step
can always be repeated.

Root only moves files and writes units. Code that loads templates or the owner's modules, reads backups, or connects to
the store runs as another user (`_spawn`), and no setting enters root's environment. In directories that other users can
write to, root uses `untrusted_files.py`.
"""

from __future__ import annotations

import asyncio
import json
import os
import pwd
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from datetime import datetime
from ipaddress import ip_network
from itertools import chain
from pathlib import Path
from typing import Any, Final

import click

import kvstore
from kvstore.unstable import make_private_directory
from services.admin.access_keys import DEFAULT_PROGRAMS
from services.admin.own_shop import restore as restoring
from services.admin.own_shop import shares
from services.admin.own_shop.archive import ERASURES, MASTER_KEYS, Keys
from services.admin.own_shop.comparison import is_hanging
from services.admin.own_shop.layout import (
    ARMED_MARKER,
    FIRST_ADMIN_MARKER,
    KEYS_FILE,
    MOVED_MARKER,
    RETIRED_MARKER,
    SERVER_DIR,
    SETTINGS,
    TOKEN_FILE,
    TRIAL_MARKER,
    as_user,
    exit_if_store_missing,
    local_backups,
    lock_shop,
    read_settings,
    set_setting,
    warn_of_ignored_settings,
)
from services.admin.own_shop.moving import only_copy_option, require_no_other_copy
from services.admin.own_shop.rollback import disarm, exit_if_rolled_back
from services.admin.own_shop.sizing import node_variables, process_count
from services.admin.own_shop.start import (
    check_paths,
    check_ports,
    find_test_providers,
    prepare_backups,
    validate_environment,
)
from services.admin.permissions import SHOP_BACKUP
from services.contracts.email_addresses import email_or_none
from services.orders.records.backups import read_backup
from services.shared.command_line import Command
from services.shared.emails.smtp import SmtpMailer
from services.shared.local_shop import MAIN_STORE, ORDERS_URL, USERS_URL, LocalStore
from services.shared.overlay import overlay_files
from services.shared.private_files import ADMIN, SECRETS, access_key, copy_directory, load_secret, replace_file
from services.shared.untrusted_files import open_inside, read_inside

_STORE: Final = LocalStore(SERVER_DIR / MAIN_STORE.directory, MAIN_STORE.endpoints)
_SYSTEMD_DIR: Final = Path("/etc/systemd/system")
_STATE_DIR: Final = Path("/var/lib")
_PUBLIC_DIR: Final = Path("/opt/shop")  # copies of the overlay and the owner's modules, readable by all services
_STAGING_DIR: Final = Path("/opt/shop.new")  # new copies awaiting validation
_OPERATOR: Final = "shop-admin"  # runs operator commands; can read all files and replace those in data/secrets
_BACKUP_USER: Final = "shop-backup"  # can read all files. On a network share, only it can read the backups
_MODULE: Final = "services.admin.own_shop.server"
# setpriv starts as root, so variables such as LD_PRELOAD must not be set until it has dropped privileges.
_EXEC_WITH_ENV_SCRIPT: Final = (
    "import json, os, sys; os.execve(sys.argv[1], sys.argv[1:], json.loads(os.environ['VARIABLES']))"
)
_SERVICES: Final = ("users", "orders", "worker", "pages")
_UNITS: Final = (*(f"kvstore-shop-{name}" for name in _SERVICES), "kvstore-node", "kvstore-backup")
# Variable prefix -> the processes that receive it. The first match wins. Unknown names belong to payment providers.
_RECIPIENTS: Final = {
    ("KVSTORE_",): (),
    ("USERS_EVENTS_", "MAIL_", "CORS_"): ("users", "orders"),
    ("STORE_CREDIT_",): ("users", "orders", "worker"),
    ("USERS_",): ("users",),
    ("PAGES_",): ("pages",),
    ("BANK_TRANSFER_IMAGE",): ("orders", "pages"),
    ("SHOP_", "OTEL_", "TRACES_", "SSL_"): _SERVICES,
    ("",): ("orders", "worker"),
}
_HOST_PATTERN: Final = r"([a-z0-9][a-z0-9-]*\.)+[a-z][a-z0-9-]*"
_BAD_BACKUP_DIR: Final = (
    "backups cannot be written to {}. Run `install --backups` with an absolute path such as /mnt/disk, outside /etc, "
    "/home, /root, /tmp, /var/lib, /var/log and /var/tmp"
)
_BACKUP_TIMEOUT_S: Final = 120.0  # the store's threshold for reporting a backup as late
# A restore or a new backup directory needs a full backup first. This is a fifth of its usual speed, for slow disks.
_BACKUP_BYTES_PER_S_MIN: Final = 4_000_000
_RESTORE_OPTIONS: Final = [
    param for param in restoring.main.params if param.name not in ("trial", "directory", "store_port", "draft_only")
]

_my_shop_option = click.option("--my-shop", envvar="MY_SHOP", type=Path, required=True, hidden=True)
main = click.Group()
main.command_class = Command


@main.command()
@_my_shop_option
@click.option("--host", help="The shop's public host name, such as lamps.example.")
@click.option("--email", default="", help="The first admin's email address. Required only for a new shop.")
@click.option("--backups", help="The backup directory, on another disk or machine. Pass '' to use the shop's own disk.")
@only_copy_option
def install(my_shop: Path, host: str | None, email: str, backups: str | None, only_copy: bool) -> None:
    """Install the shop, or restart it with changed settings. Prompts for missing values."""
    shop_dir = SERVER_DIR
    if not SERVER_DIR.exists():
        check_ports(8000, 7411)
        if (shop_dir := my_shop.resolve()) == SERVER_DIR:
            raise kvstore.StartupError(f"{SERVER_DIR} is missing: mount its disk, or restore the shop")
    if (shop_dir / TRIAL_MARKER).exists():
        raise kvstore.StartupError(f"{shop_dir} is a trial, and cannot be installed: delete it, and use `restore`")
    exit_if_store_missing(shop_dir)
    if shop_dir != SERVER_DIR and not only_copy:
        require_no_other_copy(shop_dir)
    email = (
        "" if (shop_dir / FIRST_ADMIN_MARKER).exists() else email or click.prompt("Your email, for the admin account")
    )
    if email and email_or_none(email) is None:
        raise click.UsageError("--email must be a valid address, such as you@example.com")
    settings = read_settings(shop_dir / SETTINGS) if (shop_dir / SETTINGS).exists() else {}
    answers = _prompt_for_settings(settings, host, backups, is_first_install=shop_dir != SERVER_DIR)
    make_private_directory(shop_dir)
    move_shop(my_shop, SERVER_DIR, may_be_outdated=only_copy)
    os.chdir(SERVER_DIR)
    for name, value in answers.items():
        set_setting(SETTINGS, name, value)
    warn_of_ignored_settings(SETTINGS)
    settings = read_settings(SETTINGS)
    _prepare_shop_dir(settings["BACKUP_DIRECTORY"])
    _stage_and_validate()
    _write_configuration(settings)
    _run("systemctl", "daemon-reload")
    _run("systemctl", "--quiet", "enable", "caddy", *_UNITS)
    click.echo("Starting the shop. If the backup disk is missing, it first waits for that.")
    _run("systemctl", "restart", *_UNITS)
    _run("systemctl", "reset-failed", *_UNITS)  # a unit that was waiting to restart has kept its NRestarts
    _run("systemctl", "restart", "caddy")  # last, because a slow restart would let the reset hide a new crash
    exit_if_rolled_back(SERVER_DIR)
    urls = "http://127.0.0.1:8000", USERS_URL, ORDERS_URL
    _watch_units(_spawn(_OPERATOR, settings, "services.admin.own_shop.welcome", _STORE.endpoints, email, "", *urls))
    replace_file(FIRST_ADMIN_MARKER, b"")
    _wait(_spawn(_OPERATOR, {}, _MODULE, "wait-for-backup", "The shop is still open"))


@main.command(params=[*_RESTORE_OPTIONS])
@_my_shop_option
@click.pass_context
def restore(context: click.Context, /, my_shop: Path, **options: Any) -> None:
    """Restore the shop from its backups, and install it."""
    if my_shop.exists() and my_shop.resolve() != SERVER_DIR:
        raise kvstore.StartupError(f"{my_shop} is not this server's shop: move it away, or install it first")
    if is_installed := SERVER_DIR.exists():
        _run("systemctl", "stop", *_UNITS)
    try:
        _restore_shop_dir(options)
    except (Exception, SystemExit):
        if is_installed:
            _run("systemctl", "start", "--no-block", *_UNITS)
        raise
    # Delete the cluster ids that the services have pinned, since they may not match the restored cluster. Use `find`,
    # because it does not follow symlinks.
    for state in (*_STATE_DIR.glob("shop/*"), *_STATE_DIR.glob("kvstore-backup")):
        _run("find", state, "-maxdepth", "2", "-type", "f", "-path", "*/data/*-cluster-id", "-delete")
    backups = read_settings(SERVER_DIR / SETTINGS).get("BACKUP_DIRECTORY")
    if backups and not _is_valid_backup_dir(backups):  # e.g. a copy in /home, which must not block the restart
        click.echo(f"Warning: new backups will stay on the shop's disk, because {_BAD_BACKUP_DIR.format(backups)}.")
        set_setting(SERVER_DIR / SETTINGS, "BACKUP_DIRECTORY", "")
    context.invoke(install, my_shop=my_shop)


def _restore_shop_dir(options: Mapping[str, Any]) -> None:
    """Verify and restore the backups in an unprivileged process, then move the result into place."""
    with restoring.replace_shop_dir(SERVER_DIR) as staging, ExitStack() as stack:
        backups = _find_backups(options["source"], options["keys_file"])
        try:
            stack.enter_context(shares.reading(backups, _BACKUP_USER))
        except OSError as error:
            raise kvstore.StartupError(
                f"{_BACKUP_USER} cannot be given access to the backups: {error}. Check that their disk is mounted and "
                "writable, or restore from a copy of them on this server"
            ) from None
        _chown_tree(_BACKUP_USER, staging)
        args = restoring.__name__, "--draft-only", f"--directory={SERVER_DIR}", *_restore_arguments(options)
        _wait(_spawn(_BACKUP_USER, {}, *args, directory=Path("/")))
        _chown_tree("root", staging)
        staging.chmod(0o700)


def _find_backups(source: Path, keys_file: Path) -> Path:
    """Return the directory `shop-ID` that a restore will read. Raises `kvstore.StartupError`."""
    try:
        shop = Keys(keys_file).shop
    except OSError as error:
        message = f"cannot read {keys_file}: {error.strerror}. Pass a readable copy of {KEYS_FILE} as --keys FILE"
        raise kvstore.StartupError(message, code="key_unusable") from None
    source = source.resolve()
    return source.parents[2] if source.match(f"{shop}/*/store/*.base") else source / shop


def _restore_arguments(options: Mapping[str, Any]) -> Iterator[str]:
    """Convert the parsed `restore` options back into command-line arguments, with absolute paths."""
    for option in _RESTORE_OPTIONS:
        match value := options[str(option.name)]:
            case bool():
                if value:
                    yield option.opts[0]
            case Path():
                yield f"{option.opts[0]}={value.absolute()}"
            case datetime():
                yield f"{option.opts[0]}={value.isoformat()}"
            case int() | str():
                yield f"{option.opts[0]}={value}"


def _stage_and_validate() -> None:
    """Stage the overlay and the owner's modules, and validate them and the settings before any restart."""
    os.chdir(SERVER_DIR)
    check_paths(settings := read_settings(SETTINGS))
    node_variables(settings)  # raises if the quota is invalid
    redirect_hosts(settings)  # raises if a name is invalid
    _remove(_STAGING_DIR)
    make_private_directory(_STAGING_DIR / "overlay")
    for name in overlay_files(Path("overlay")):
        make_private_directory((copy := _STAGING_DIR / "overlay" / name).parent)
        replace_file(copy, read_inside(SERVER_DIR, f"overlay/{name}"))
    for module in Path().glob("*.py"):
        shutil.copy(module, _STAGING_DIR)
    _run("chmod", "-R", "u=rwX,go=rX", _STAGING_DIR)
    environment = build_environments(_collect_variables(settings))["orders"]
    _wait(_spawn("shop-orders", environment, _MODULE, "check-copies", directory=_STAGING_DIR))


@main.command("check-copies")
def check_copies() -> None:
    """Run the unprivileged part of `check`."""
    variables = validate_environment()
    asyncio.run(find_test_providers(variables.get("PAYMENT_PROVIDERS", "").split()))
    if url := variables.get("MAIL_URL", "").strip():
        SmtpMailer(url)


main.command("check")(_stage_and_validate)


@main.command("back-up")
def back_up() -> None:
    """Wait until the backups are up to date."""
    exit_if_rolled_back(SERVER_DIR)
    _wait(_spawn(_OPERATOR, {}, _MODULE, "wait-for-backup", "Nothing was upgraded. To upgrade anyway, add --no-backup"))


@main.command("wait-for-backup")
@click.argument("hint")
def wait_for_backup(hint: str) -> None:
    """Run the unprivileged part of `back-up`."""
    asyncio.run(_wait_until_backed_up(hint))


@main.command()
@click.argument("args", nargs=-1)
def run(args: tuple[str, ...]) -> None:
    """Run a `python -m services` command in the shop directory, with the shop's settings."""
    _wait(_spawn(_OPERATOR, os.environ, "services", f"--shop={SERVER_DIR}", *args))


def _prompt_for_settings(
    settings: dict[str, str], host: str | None, backups: str | None, *, is_first_install: bool
) -> dict[str, str]:
    """Return SHOP_URL and BACKUP_DIRECTORY, from the options, the settings or a prompt. Raises `click.UsageError`.

    The first installation does not trust a saved backup directory, because the settings may come from another machine.
    """
    url_match = re.fullmatch(f"https://({_HOST_PATTERN})/?", settings.get("SHOP_URL", ""))
    host = host or (url_match[1] if url_match else click.prompt("The shop's host name, such as lamps.example"))
    if not _is_valid_host(host):
        raise click.UsageError("--host must be a lower-case ASCII name without https:// or a port, e.g. lamps.example")
    if backups is None and (is_first_install or not url_match or "BACKUP_DIRECTORY" not in settings):
        previous = settings.get("BACKUP_DIRECTORY", "")
        default = previous if os.path.isdir(previous) and _is_valid_backup_dir(previous) else ""
        question = f"A directory for the backups, on another disk or machine (Enter: {default or 'none yet'})"
        backups = click.prompt(question, default, show_default=False)
    if backups is None:
        backups = settings["BACKUP_DIRECTORY"]  # the shop starts even if this disk is missing
    elif backups and not os.path.isdir(backups):
        raise click.UsageError(f"directory {backups} does not exist: mount its disk, or create it")
    if backups and not _is_valid_backup_dir(backups):
        raise click.UsageError(_BAD_BACKUP_DIR.format(backups))
    # SHOP_URL is saved last, so that an interrupted installation prompts again.
    return {"BACKUP_DIRECTORY": backups, "SHOP_URL": f"https://{host}"}


def redirect_hosts(settings: Mapping[str, str]) -> list[str]:
    """Return the other names that redirect to the shop. Raises `kvstore.StartupError`.

    Caddy would not start with a malformed or repeated name, and the shop's own name would redirect to itself.
    """
    hosts = set(settings.get("SHOP_REDIRECT_HOSTS", "").split())
    if not all(_is_valid_host(host) for host in hosts):
        raise kvstore.StartupError(
            "SHOP_REDIRECT_HOSTS must be lower-case ASCII names without https:// or a port, separated by spaces, "
            "e.g. www.lamps.example"
        )
    return sorted(host for host in hosts if f"https://{host}" != settings["SHOP_URL"])


def _is_valid_host(host: str) -> bool:
    """Return whether a name is well-formed, including any internationalised labels, which Caddy decodes."""
    try:
        decoded_labels = [label.encode().decode("punycode") for label in re.findall(r"(?:^|\.)xn--([^.]*)", host)]
    except UnicodeError:
        return False
    return bool(re.fullmatch(_HOST_PATTERN, host)) and not any(label.isascii() for label in decoded_labels)


def _is_valid_backup_dir(backups: str) -> bool:
    """Return whether a directory is visible to the hardened unit, and its path is safe in a unit file."""
    is_allowed = re.compile(r'/(?!(etc|home|root|tmp|var/(lib|log|tmp))(/|$))[^"%\\\x00-\x1f]+').fullmatch
    return bool(is_allowed(backups) and (is_hanging(backups) or is_allowed(os.path.realpath(backups))))


def move_shop(link: Path, target: Path, *, may_be_outdated: bool = False) -> None:
    """Move a shop directory and its local backups, possibly across file systems, and leave a symlink behind.

    `MOVED_MARKER` locks out `start.py`, and its random content identifies the directory that `target` was copied
    from. Raises `kvstore.StartupError` if the shop is running or `target` is a different shop. May also raise OSError.
    """
    source = link.resolve()
    if source == target:
        _remove(Path(f"{link}.moved"))
        return
    with lock_shop(source):
        if not target.exists():
            for name in overlay_files(source / "overlay"):  # reject links before changing anything
                os.close(open_inside(source, f"overlay/{name}"))
            replace_file(source / MOVED_MARKER, secrets.token_hex(16).encode())
            _remove(staging := Path(f"{target}.moving"))
            copy_directory(source, staging, untrusted="overlay")
            for name in overlay_files(staging / "overlay"):  # a link may have replaced the file during the copy
                replace_file(staging / "overlay" / name, read_inside(source, f"overlay/{name}"))
            (staging / RETIRED_MARKER).unlink(missing_ok=True)  # a copy of `target` must not pass as retired
            if not may_be_outdated:
                disarm(staging)  # the check for a rollback would wait for backups that stay behind
            if local_backups(source).exists():
                copy_directory(local_backups(source), local_backups(target))
                _remove(local_backups(target) / ".git")  # a service will own this directory
            os.sync()
            staging.rename(target)
            os.sync()
        leftover = Path(f"{source}.moved")
        if source.exists():
            markers = [
                (path / MOVED_MARKER).read_text() if (path / MOVED_MARKER).exists() else path
                for path in (source, target)
            ]
            if markers[0] != markers[1]:
                raise kvstore.StartupError(f"{link} is a different shop from the one in {target}: move it away")
            _remove(local_backups(source))
            source.rename(leftover)
        source.symlink_to(target)
        _remove(leftover)


def _prepare_shop_dir(backups: str) -> None:
    """Create the files that the units cannot create themselves, and make each unit the owner of those it writes."""
    make_private_directory(node := MAIN_STORE.directory / "n1")
    names = ["USERS_EVENTS_SECRET", "STORE_CREDIT_SECRET", "PAGES_SECRET"]
    settings = read_settings(SETTINGS)
    if not FIRST_ADMIN_MARKER.exists():  # only on the first run, because regenerating the keys would mask their loss
        names += [Path(path).name for path in MASTER_KEYS]
    make_private_directory(SECRETS)
    for name in names:
        if not settings.get(name):
            load_secret(name)
    if not TOKEN_FILE.exists():
        replace_file(TOKEN_FILE, secrets.token_hex(16).encode())
    for name in (ADMIN, *DEFAULT_PROGRAMS):
        access_key(_STORE.access, name)
    # The operator user must write here to run rotate-master-key. It gains nothing by planting a symlink, because it can
    # already read every file.
    shutil.chown(SECRETS, _OPERATOR)
    _chown_tree("kvstore", node)
    _chown_tree("kvstore", _STORE.access / ADMIN)
    prepare_backups(SERVER_DIR, backups)
    _chown_tree("shop-users", Path(ERASURES))
    # This file lets `ensure_keys` detect that missing keys were in use.
    _run("ln", "-sf", "/var/lib/kvstore-backup/data/backup-cluster-id", MAIN_STORE.directory)
    for directory in (local_backups(SERVER_DIR), ARMED_MARKER.parent):
        make_private_directory(directory)
        _chown_tree(_BACKUP_USER, directory)
    if not is_hanging(backups) and os.path.isdir(backups):
        try:
            _prepare_backup_dir(Path(backups, Keys(KEYS_FILE).shop))
        except OSError as error:  # a read-only or failing disk must not keep the shop closed
            click.echo(f"Warning: {error}. Make sure that the {_BACKUP_USER} user can write to {backups}.")


def _prepare_backup_dir(backups: Path) -> None:
    """Create the directory `shop-ID`, and let the backup process write to all of it. Raises OSError."""
    shares.create_directory(backups, _BACKUP_USER)
    with suppress(PermissionError):  # a network share does not allow this, and needs the next step instead
        _chown_tree(_BACKUP_USER, backups)
    shares.grant_access(backups, _BACKUP_USER)


def build_environments(variables: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Split the variables by service, so that none receives another's secrets. Raises `kvstore.StartupError`."""
    by_service: dict[str, dict[str, str]] = {service: {} for service in _SERVICES}
    for name, value in variables.items():
        for service in next(services for prefixes, services in _RECIPIENTS.items() if name.startswith(prefixes)):
            by_service[service][name] = value
    credit_option = "--store-credit" if "store_credit" in variables.get("PAYMENT_PROVIDERS", "").split() else ""
    by_service["users"]["OPTIONS"] = f"--erased-list erased-accounts {credit_option}"
    by_service["pages"]["OPTIONS"] = (
        f"--public-url {variables['SHOP_URL']} --workers {process_count('pages', variables)}"
    )
    by_service["orders"]["OPTIONS"] = f"--workers {process_count('orders', variables)} {variables.get('OPTIONS', '')}"
    return by_service


def _collect_variables(settings: dict[str, str]) -> dict[str, str]:
    """Return the secrets and the settings of all services."""
    variables = {path.name: load_secret(path.name) for path in SECRETS.glob("[A-Z]*")}
    variables |= {name: value for name, value in settings.items() if value}
    return variables | {"SHOP_OVERLAY": str(_PUBLIC_DIR / "overlay")}


def _write_configuration(settings: dict[str, str]) -> None:
    files = build_environments(_collect_variables(settings)) | {"backup": dict(settings)}
    for name, environment in files.items():
        key = SHOP_BACKUP if name == "backup" else name
        environment["KVSTORE_URL"] = f"kvstore://{key}:{access_key(_STORE.access, key)}@{_STORE.endpoints}"
    files["node"] = {"KVSTORE_CLUSTER_TOKEN": TOKEN_FILE.read_text().strip()} | node_variables(settings)
    # Normalise the networks, because Caddy accepts fewer notations than our validation does.
    proxies = " ".join(str(ip_network(cidr, strict=False)) for cidr in settings.get("SHOP_TRUSTED_PROXIES", "").split())
    files["caddy"] = {"SHOP_URL": settings["SHOP_URL"], "SHOP_TRUSTED_PROXIES": proxies}
    files["caddy"]["SHOP_REDIRECT_HOSTS"] = " ".join(redirect_hosts(settings))
    for name, environment in files.items():
        lines = [f"# Each installation replaces this file. Edit {SERVER_DIR / SETTINGS} instead.\n"]
        lines += ['{}="{}"\n'.format(var, re.sub(r'["\\]', r"\\\g<0>", value)) for var, value in environment.items()]
        replace_file(Path(f"/etc/kvstore/{name}.env"), "".join(lines).encode())

    drop_in_dirs = list(Path("/opt/kvstore/deploy/one-machine").glob("*.d"))
    for drop_ins in drop_in_dirs:
        copy_directory(drop_ins, _SYSTEMD_DIR / drop_ins.name)
    for unit in ("run-shop-files.mount", "kvstore-rollback-check.service"):
        shutil.copy(f"/opt/kvstore/deploy/one-machine/{unit}", _SYSTEMD_DIR)
    backups = settings["BACKUP_DIRECTORY"] or local_backups(SERVER_DIR)
    drop_in = f'[Service]\nReadWritePaths="-{backups}"\n'
    replace_file(_SYSTEMD_DIR / "kvstore-backup.service.d/directory.conf", drop_in.encode())

    _run("chmod", "-R", "u=rwX,go=rX", *(_SYSTEMD_DIR / path.name for path in drop_in_dirs))
    _remove(_PUBLIC_DIR)
    _STAGING_DIR.rename(_PUBLIC_DIR)


def _spawn(
    user: str, variables: Mapping[str, str], *args: str, directory: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start `python -m ARGS` as `user`, in `directory` or the shop directory, which supplies the owner's modules."""
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH", "LANG") if name in os.environ}
    may_read_all = user in (_OPERATOR, _BACKUP_USER)
    command = [*as_user(user, may_read_all=may_read_all), sys.executable, "-Ic", _EXEC_WITH_ENV_SCRIPT]
    return subprocess.Popen(  # noqa: S603  # trusted command
        [*command, sys.executable, "-m", *args],
        cwd=directory or SERVER_DIR,
        env=inherited | {"VARIABLES": json.dumps({**variables, **inherited})},
    )


def _wait(process: subprocess.Popen[bytes]) -> None:
    if code := process.wait():
        sys.exit(code)


def _watch_units(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process. If a unit stops in the meantime, print its log and raise `click.ClickException`."""
    while process.poll() is None:
        time.sleep(1)
        for unit in _UNITS:
            state = _run("systemctl", "show", "--property=ActiveState,NRestarts", unit)
            if set(state.split()) != {"ActiveState=active", "NRestarts=0"}:
                process.terminate()  # it would otherwise finish the upgrade to a broken version
                process.wait()
                click.echo(_run("journalctl", "--output=cat", "--lines=15", f"--unit={unit}"))
                raise click.ClickException(f"{unit} stopped (see its log above). Fix the problem, and install again")
    _wait(process)


async def _wait_until_backed_up(hint: str) -> None:
    """Wait until the backups cover the current time, and print that time. Raises `click.ClickException`."""
    target_time = int(time.time()) + 1
    reason = "see `journalctl -u kvstore-backup`"
    try:
        _STORE.require_running()
        async with kvstore.connect(_STORE.url(ADMIN)) as store:
            size_bytes = (await store.report()).statistics["records_bytes"]
            timeout_s = _BACKUP_TIMEOUT_S + size_bytes / _BACKUP_BYTES_PER_S_MIN
            click.echo(f"Waiting up to {timeout_s / 60:.0f} minutes for the backups.")
            while (waited_s := time.time() - target_time) < timeout_s:
                age_s = (await store.report()).statistics.get("backup_follower_age_seconds", waited_s)
                if age_s < waited_s and not (await read_backup(store))[0].has_failed:
                    click.echo(time.strftime("The backups include all changes up to %FT%TZ.", time.gmtime(target_time)))
                    return
                await asyncio.sleep(1)
    except kvstore.KvError as error:
        reason = str(error)
    raise click.ClickException(f"there is no current backup: {reason}. {hint}")


def _chown_tree(user: str, path: Path) -> None:
    """Make `user` the owner of a file or directory tree. Raises OSError if it contains a link or special file."""
    account = pwd.getpwnam(user)
    if path.stat().st_uid != account.pw_uid:
        for entry in chain(path.rglob("*"), [path]):  # the top directory goes last, so an interrupted run is redone
            handle = open_inside(path.parent, entry.relative_to(path.parent))
            try:
                os.fchown(handle, account.pw_uid, account.pw_gid)
            finally:
                os.close(handle)


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _run(*command: str | Path) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True)  # noqa: S603  # trusted commands
    if result.returncode:
        raise click.ClickException(f"`{' '.join(map(str, command))}` failed")
    return result.stdout


if __name__ == "__main__":
    main(prog_name="deploy/server.sh")
