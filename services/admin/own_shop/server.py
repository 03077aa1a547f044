"""The part of `deploy/server.sh` that knows the shop: runs its folder (`folder.py`) with the units of `deploy/`.

The folder moves to /srv/shop, which only root can enter, and `my-shop` becomes a link to it. It stays the only source:
each installation derives /etc/kvstore/*.env and /opt/shop from it again. So every step can be repeated after a kill.

Root only moves files and writes units. Templates, the owner's modules, the reading of backups and all clients of the
store run as other users (`_start`), and no setting enters root's environment. In a folder that others can write, root
uses `untrusted_files.py`.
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
from datetime import datetime
from ipaddress import ip_network
from itertools import chain
from pathlib import Path
from typing import Any, Final

import click

import kvstore
from services.admin.access_keys import DEFAULT_PROGRAMS
from services.admin.own_shop import restore as restoring
from services.admin.own_shop.__main__ import (
    check_paths,
    check_ports,
    checked_variables,
    prepare_backups,
    providers_for_tests,
)
from services.admin.own_shop.archive import ERASURES, MASTER_KEYS, Keys
from services.admin.own_shop.folder import (
    FIRST_ADMIN,
    KEYS,
    MOVED,
    ON_SERVER,
    SETTINGS,
    TOKEN,
    TRIAL,
    as_user,
    local_backups,
    locked,
    read_settings,
    refuse_lost_store,
    set_setting,
)
from services.admin.own_shop.sizing import process_count
from services.admin.rights import SHOP_BACKUP
from services.contracts.email_addresses import email_or_none
from services.orders.records.backups import read_backup
from services.shared.command_line import Command
from services.shared.emails.smtp import SmtpMailer
from services.shared.local_shop import MAIN_STORE, ORDERS_URL, USERS_URL, LocalStore
from services.shared.overlay import overlay_files
from services.shared.private_files import (
    ADMIN,
    SECRETS,
    access_key,
    copy_directory,
    load_secret,
    make_private_directory,
    replace_file,
)
from services.shared.untrusted_files import open_inside, read_inside

_STORE: Final = LocalStore(ON_SERVER / MAIN_STORE.directory, "127.0.0.1:7421")
_SYSTEMD: Final = Path("/etc/systemd/system")
_STATE: Final = Path("/var/lib")
_PUBLIC: Final = Path("/opt/shop")  # copies of the overlay and of the owner's modules, which all services may read
_STAGED: Final = Path("/opt/shop.new")  # these copies until they are checked
_OPERATOR: Final = "shop-admin"  # the user of commands. It may read all files, and replace those in data/secrets
_MODULE: Final = "services.admin.own_shop.server"
# setpriv starts as root, so a variable such as LD_PRELOAD must not be set until it has changed the user.
_SET_VARIABLES: Final = (
    "import json, os, sys; os.execve(sys.argv[1], sys.argv[1:], json.loads(os.environ['VARIABLES']))"
)
_SERVICES: Final = ("users", "orders", "worker", "pages")
_UNITS: Final = (*(f"kvstore-shop-{name}" for name in _SERVICES), "kvstore-node", "kvstore-backup")
# Which processes get a variable. The first prefix that fits decides. Unknown names are those of payment providers.
_READERS: Final = {
    ("KVSTORE_",): (),
    ("USERS_EVENTS_", "MAIL_", "CORS_"): ("users", "orders"),
    ("STORE_CREDIT_",): ("users", "orders", "worker"),
    ("USERS_",): ("users",),
    ("PAGES_",): ("pages",),
    ("SHOP_", "OTEL_", "TRACES_", "SSL_"): _SERVICES,
    ("",): ("orders", "worker"),
}
_HOST: Final = r"([a-z0-9][a-z0-9-]*\.)+[a-z][a-z0-9-]*"
_NOT_USABLE: Final = (
    "the backups cannot go to {}. Type `install --backups` with a full path like /mnt/disk, outside /etc, /home, /root,"
    " /tmp, /var/lib and /var/log"
)
_BACKUP_WITHIN_S: Final = 120.0  # then the store calls a backup late
_RESTORE_OPTIONS: Final = [
    one for one in restoring.main.params if one.name not in ("trial", "directory", "store_port", "draft_only")
]

_my_shop = click.option("--my-shop", envvar="MY_SHOP", type=Path, required=True, hidden=True)
main = click.Group()
main.command_class = Command


@main.command()
@_my_shop
@click.option("--host", help="The name at which customers reach the shop, such as lamps.example.")
@click.option("--email", default="", help="The email of the first admin. Only a new shop needs it.")
@click.option("--backups", help="A directory on another disk or machine. '' keeps the backups on this disk.")
def install(my_shop: Path, host: str | None, email: str, backups: str | None) -> None:
    """Install the shop, or restart it with changed settings. Prompts for missing values."""
    folder = ON_SERVER
    if not ON_SERVER.exists():
        check_ports(8000, 7411)
        if (folder := my_shop.resolve()) == ON_SERVER:
            raise kvstore.StartupError(f"{ON_SERVER} is missing: mount its disk, or restore the shop")
    if (folder / TRIAL).exists():
        raise kvstore.StartupError(f"{folder} is a trial, and cannot be installed: delete it, and use `restore`")
    refuse_lost_store(folder)
    email = "" if (folder / FIRST_ADMIN).exists() else email or click.prompt("Your email, for the admin account")
    if email and email_or_none(email) is None:
        raise click.UsageError("--email must be like you@example.com")
    settings = read_settings(folder / SETTINGS) if (folder / SETTINGS).exists() else {}
    answers = _ask(settings, host, backups, is_first=folder != ON_SERVER)
    make_private_directory(folder)
    move(my_shop, ON_SERVER)
    os.chdir(ON_SERVER)
    for name, value in answers.items():
        set_setting(SETTINGS, name, value)
    settings = read_settings(SETTINGS)
    _prepare_folder(settings["BACKUP_DIRECTORY"])
    _check()
    _write_configuration(settings)
    _run("systemctl", "daemon-reload")
    _run("systemctl", "--quiet", "enable", "caddy", *_UNITS)
    _run("systemctl", "restart", "caddy", *_UNITS)
    urls = "http://127.0.0.1:8000", USERS_URL, ORDERS_URL
    _watch_units(_start(_OPERATOR, settings, "services.admin.own_shop.welcome", _STORE.endpoints, email, "", *urls))
    replace_file(FIRST_ADMIN, b"")
    _wait(_start(_OPERATOR, {}, _MODULE, "wait-for-backup", "The shop is open meanwhile"))


@main.command(params=[*_RESTORE_OPTIONS])
@_my_shop
@click.pass_context
def restore(context: click.Context, /, my_shop: Path, **options: Any) -> None:
    """Restore the shop from its backups, and install it."""
    if my_shop.exists() and my_shop.resolve() != ON_SERVER:
        raise kvstore.StartupError(f"{my_shop} is not the shop of this server: move it away, or install it first")
    if is_installed := ON_SERVER.exists():
        _run("systemctl", "stop", *_UNITS)
    try:
        _restore_folder(options)
    except (Exception, SystemExit):
        if is_installed:
            _run("systemctl", "start", *_UNITS)
        raise
    # The restored cluster need not descend from the one that the units know. Unlike a glob, find follows no link.
    for state in (*_STATE.glob("shop/*"), *_STATE.glob("kvstore-backup")):
        _run("find", state, "-maxdepth", "2", "-type", "f", "-path", "*/data/*-cluster-id", "-delete")
    backups = read_settings(ON_SERVER / SETTINGS).get("BACKUP_DIRECTORY")
    if backups and not _is_usable(backups):  # such as a copy in /home. That must not keep the shop closed
        click.echo(f"Warning: new backups stay on the shop's own disk, because {_NOT_USABLE.format(backups)}.")
        set_setting(ON_SERVER / SETTINGS, "BACKUP_DIRECTORY", "")
    context.invoke(install, my_shop=my_shop)


def _restore_folder(options: Mapping[str, Any]) -> None:
    """Let an unprivileged process verify the backups and build the shop's folder, and move that into place."""
    with restoring.replacing(ON_SERVER) as draft:
        _give(_OPERATOR, draft)
        words = restoring.__name__, "--draft-only", f"--directory={ON_SERVER}", *_restore_arguments(options)
        _wait(_start(_OPERATOR, {}, *words, directory=Path("/")))
        _give("root", draft)
        draft.chmod(0o700)


def _restore_arguments(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the parsed options of `restore` as a command line, which does not depend on the working directory."""
    for option in _RESTORE_OPTIONS:
        match value := options[str(option.name)]:
            case bool():
                yield from option.opts[:value]
            case Path():
                yield f"{option.opts[0]}={value.absolute()}"
            case datetime():
                yield f"{option.opts[0]}={value.isoformat()}"
            case int():
                yield f"{option.opts[0]}={value}"


def _check() -> None:
    """Copy the overlay and the owner's modules to `_STAGED`. Find mistakes in these copies and in the settings, before
    a restart would close the shop because of them."""
    os.chdir(ON_SERVER)
    check_paths(settings := read_settings(SETTINGS))
    _remove(_STAGED)
    make_private_directory(_STAGED / "overlay")
    for name in overlay_files(Path("overlay")):
        make_private_directory((copy := _STAGED / "overlay" / name).parent)
        replace_file(copy, read_inside(ON_SERVER, f"overlay/{name}"))
    for module in Path().glob("*.py"):
        shutil.copy(module, _STAGED)
    _run("chmod", "-R", "u=rwX,go=rX", _STAGED)
    _wait(
        _start("shop-orders", environments(_variables(settings))["orders"], _MODULE, "check-copies", directory=_STAGED)
    )


@main.command("check-copies")
def check_copies() -> None:
    """Do the unprivileged part of `check`."""
    variables = checked_variables()
    asyncio.run(providers_for_tests(variables.get("PAYMENT_PROVIDERS", "").split()))
    if url := variables.get("MAIL_URL", "").strip():
        SmtpMailer(url)


main.command("check")(_check)


@main.command("back-up")
def back_up() -> None:
    """Wait until the backups have all changes."""
    _wait(_start(_OPERATOR, {}, _MODULE, "wait-for-backup", "Nothing was upgraded. To upgrade anyway, add --no-backup"))


@main.command("wait-for-backup")
@click.argument("otherwise")
def wait_for_backup(otherwise: str) -> None:
    """Do the unprivileged part of `back-up`."""
    asyncio.run(_back_up(otherwise))


@main.command()
@click.argument("words", nargs=-1)
def run(words: tuple[str, ...]) -> None:
    """Run a command of `python -m services` in the shop's folder, with its settings."""
    _wait(_start(_OPERATOR, os.environ | read_settings(ON_SERVER / SETTINGS), "services", *words))


def _ask(settings: dict[str, str], host: str | None, backups: str | None, *, is_first: bool) -> dict[str, str]:
    """Return SHOP_URL and BACKUP_DIRECTORY: from the options, the settings, or the owner. Raises `click.UsageError`.

    The first installation always asks for the directory, because the settings may come from another computer."""
    known = re.fullmatch(f"https://({_HOST})/?", settings.get("SHOP_URL", ""))
    host = host or (known[1] if known else click.prompt("The shop's host name, such as lamps.example"))
    if not re.fullmatch(_HOST, host):
        raise click.UsageError("--host must be like lamps.example: lower-case ASCII, without https:// or a port")
    if backups is None and (is_first or not known or "BACKUP_DIRECTORY" not in settings):
        earlier = settings.get("BACKUP_DIRECTORY", "")
        default = earlier if os.path.isdir(earlier) and _is_usable(earlier) else ""
        question = f"A directory for the backups, on another disk or machine (Enter: {default or 'none yet'})"
        backups = click.prompt(question, default, show_default=False)
    if backups is None:
        backups = settings["BACKUP_DIRECTORY"]  # if this disk is missing, the shop opens all the same
    elif backups and not os.path.isdir(backups):
        raise click.UsageError(f"there is no directory {backups}: mount its disk, or make it")
    if backups and not _is_usable(backups):
        raise click.UsageError(_NOT_USABLE.format(backups))
    # SHOP_URL is saved last, so that an installation that is killed in between asks again.
    return {"BACKUP_DIRECTORY": backups, "SHOP_URL": f"https://{host}"}


def _is_usable(backups: str) -> bool:
    """Return whether the hardened unit can see a directory, and its file can name it."""
    usable = re.compile(r'/(?!(etc|home|root|tmp|var/(lib|log|tmp))(/|$))[^"%\\\x00-\x1f]+').fullmatch
    return bool(usable(backups) and usable(os.path.realpath(backups)))


def move(link: Path, target: Path) -> None:
    """Move a shop's folder and its local backups, also to another disk, and leave a link. Raises OSError, and
    `kvstore.StartupError` if the shop runs, or `target` is another shop.

    The file `MOVED` keeps `make shop` out, and its random text proves which folder `target` is a copy of."""
    source = link.resolve()
    if source == target:
        _remove(Path(f"{link}.moved"))
        return
    with locked(source):
        if not target.exists():
            for name in overlay_files(source / "overlay"):  # refuse a link while nothing has changed
                os.close(open_inside(source, f"overlay/{name}"))
            replace_file(source / MOVED, secrets.token_hex(16).encode())
            _remove(draft := Path(f"{target}.moving"))
            copy_directory(source, draft, untrusted="overlay")
            for name in overlay_files(draft / "overlay"):  # a link may have replaced the file during the copy
                replace_file(draft / "overlay" / name, read_inside(source, f"overlay/{name}"))
            if local_backups(source).exists():
                copy_directory(local_backups(source), local_backups(target))
            os.sync()
            draft.rename(target)
            os.sync()
        leftover = Path(f"{source}.moved")
        if source.exists():
            marks = [(one / MOVED).read_text() if (one / MOVED).exists() else one for one in (source, target)]
            if marks[0] != marks[1]:
                raise kvstore.StartupError(f"this server has the shop {target}, and {link} is another: move it away")
            _remove(local_backups(source))
            source.rename(leftover)
        source.symlink_to(target)
        _remove(leftover)


def _prepare_folder(backups: str) -> None:
    """Make the files that the units cannot make themselves, and give each unit those that it writes."""
    make_private_directory(node := MAIN_STORE.directory / "n1")
    names, settings = ["USERS_EVENTS_SECRET", "STORE_CREDIT_SECRET", "PAGES_SECRET"], read_settings(SETTINGS)
    if not FIRST_ADMIN.exists():  # later, new files would hide that the right ones are lost
        names += [Path(path).name for path in MASTER_KEYS]
    make_private_directory(SECRETS)
    for name in names:
        if not settings.get(name):
            load_secret(name)
    if not TOKEN.exists():
        replace_file(TOKEN, secrets.token_hex(16).encode())
    for name in (ADMIN, *DEFAULT_PROGRAMS):
        access_key(_STORE.access, name)
    shutil.chown(SECRETS, _OPERATOR)  # for rotate-master-key. A link there reveals nothing that this user cannot read
    _give("kvstore", node)
    _give("kvstore", _STORE.access / ADMIN)
    prepare_backups(ON_SERVER, backups)
    _give("shop-users", Path(ERASURES))
    # By this file, `make_keys` knows that missing keys were in use.
    _run("ln", "-sf", "/var/lib/kvstore-backup/data/backup-cluster-id", MAIN_STORE.directory)
    make_private_directory(local_backups(ON_SERVER))
    _give("shop-backup", local_backups(ON_SERVER))
    if os.path.isdir(backups):
        try:
            make_private_directory(own := Path(backups, Keys(KEYS).shop))
            _give("shop-backup", own)
        except OSError as error:  # a network share may decide on owners itself
            click.echo(f"Warning: {error}. See that the user shop-backup may write to {backups}.")


def environments(variables: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the variables of each service, so that none gets the secrets of another. Raises `kvstore.StartupError`."""
    found: dict[str, dict[str, str]] = {service: {} for service in _SERVICES}
    for name, value in variables.items():
        for service in next(readers for prefixes, readers in _READERS.items() if name.startswith(prefixes)):
            found[service][name] = value
    credit = "--store-credit" if "store_credit" in variables.get("PAYMENT_PROVIDERS", "").split() else ""
    found["users"]["OPTIONS"] = f"--erased-list erased-accounts {credit}"
    found["pages"]["OPTIONS"] = f"--public-url {variables['SHOP_URL']} --workers {process_count('pages', variables)}"
    found["orders"]["OPTIONS"] = f"--workers {process_count('orders', variables)} {variables.get('OPTIONS', '')}"
    return found


def _variables(settings: dict[str, str]) -> dict[str, str]:
    """Return the secrets and the settings of all services."""
    variables = {path.name: load_secret(path.name) for path in SECRETS.glob("[A-Z]*")}
    variables |= {name: value for name, value in settings.items() if value}
    return variables | {"SHOP_OVERLAY": str(_PUBLIC / "overlay")}


def _write_configuration(settings: dict[str, str]) -> None:
    files = environments(_variables(settings)) | {"backup": dict(settings)}
    for name, of_process in files.items():
        key = SHOP_BACKUP if name == "backup" else name
        of_process["KVSTORE_URL"] = f"kvstore://{key}:{access_key(_STORE.access, key)}@{_STORE.endpoints}"
    files["node"] = {"KVSTORE_CLUSTER_TOKEN": TOKEN.read_text().strip()}
    # Caddy reads fewer notations of a network than `_check` accepts.
    proxies = " ".join(str(ip_network(one, strict=False)) for one in settings.get("SHOP_TRUSTED_PROXIES", "").split())
    files["caddy"] = {"SHOP_URL": settings["SHOP_URL"], "SHOP_TRUSTED_PROXIES": proxies}
    for name, of_process in files.items():
        lines = [f"# Each installation replaces this file. Edit {ON_SERVER / SETTINGS} instead.\n"]
        lines += ['{}="{}"\n'.format(one, re.sub(r'["\\]', r"\\\g<0>", value)) for one, value in of_process.items()]
        replace_file(Path(f"/etc/kvstore/{name}.env"), "".join(lines).encode())

    ours = list(Path("/opt/kvstore/deploy/one-machine").glob("*.d"))
    for drop_ins in ours:
        copy_directory(drop_ins, _SYSTEMD / drop_ins.name)
    shutil.copy("/opt/kvstore/deploy/one-machine/run-shop-files.mount", _SYSTEMD)
    backups = settings["BACKUP_DIRECTORY"] or local_backups(ON_SERVER)
    writable = f'[Service]\nReadWritePaths="-{backups}"\n'
    replace_file(_SYSTEMD / "kvstore-backup.service.d/directory.conf", writable.encode())

    _run("chmod", "-R", "u=rwX,go=rX", *(_SYSTEMD / one.name for one in ours))
    _remove(_PUBLIC)
    _STAGED.rename(_PUBLIC)


def _start(
    user: str, variables: Mapping[str, str], *words: str, directory: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start `python -m WORDS` as a user. It imports the owner's modules from `directory`, or the shop's folder."""
    ours = {name: os.environ[name] for name in ("PATH", "PYTHONPATH", "LANG") if name in os.environ}
    command = [*as_user(user, may_read_all=user == _OPERATOR), sys.executable, "-Ic", _SET_VARIABLES]
    return subprocess.Popen(  # noqa: S603  # our own command
        [*command, sys.executable, "-m", *words],
        cwd=directory or ON_SERVER,
        env=ours | {"VARIABLES": json.dumps({**variables, **ours})},
    )


def _wait(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process, which prints its own errors. If it fails, exit with its code."""
    if code := process.wait():
        sys.exit(code)


def _watch_units(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process. If a unit ends meanwhile, print its log, and raise `click.ClickException`."""
    while process.poll() is None:
        time.sleep(1)
        for unit in _UNITS:
            state = _run("systemctl", "show", "--property=ActiveState,NRestarts", unit)
            if set(state.split()) != {"ActiveState=active", "NRestarts=0"}:
                click.echo(_run("journalctl", "--output=cat", "--lines=15", f"--unit={unit}"))
                raise click.ClickException(f"{unit} has ended, and its log is above. Correct that, and install again")
    _wait(process)


async def _back_up(otherwise: str) -> None:
    """Wait until the backups reach the present moment, and print it. Raises `click.ClickException`."""
    moment_s, why = int(time.time()) + 1, "`journalctl -u kvstore-backup` says why"
    try:
        async with kvstore.connect(_STORE.url(ADMIN)) as store:
            while (waited_s := time.time() - moment_s) < _BACKUP_WITHIN_S:
                age_s = (await store.report()).statistics.get("backup_follower_age_seconds", waited_s)
                if age_s < waited_s and not (await read_backup(store))[0].has_failed:
                    click.echo(time.strftime("The backups have all changes up to %FT%TZ.", time.gmtime(moment_s)))
                    return
                await asyncio.sleep(1)
    except kvstore.KvError as error:
        why = str(error)
    raise click.ClickException(f"there is no current backup: {why}. {otherwise}")


def _give(user: str, path: Path) -> None:
    """Make a user the owner of a file or a tree. Raises OSError if that contains a link or a special file."""
    account = pwd.getpwnam(user)
    if path.stat().st_uid != account.pw_uid:
        for one in chain(path.rglob("*"), [path]):  # the top comes last, so that a killed run is repeated
            handle = open_inside(path.parent, one.relative_to(path.parent))
            try:
                os.fchown(handle, account.pw_uid, account.pw_gid)
            finally:
                os.close(handle)


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _run(*command: str | Path) -> str:
    """Return the output of a command, which prints its own errors. Raises `click.ClickException`."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)  # noqa: S603  # our own commands
    if done.returncode:
        raise click.ClickException(f"`{' '.join(map(str, command))}` has failed")
    return done.stdout


if __name__ == "__main__":
    main(prog_name="deploy/server.sh")
