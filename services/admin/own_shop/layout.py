"""The layout of a shop directory, such as `my-shop`.

| path | contents |
|---|---|
| `settings.env` | the owner's settings, such as payments and email. Created on the first run |
| `overlay/` | the owner's templates, styles and translations |
| `backup-keys` | the backup encryption keys (`archive.py`) |
| `trial` | an empty file that marks a trial restore, which must not act as the real shop |
| `origin`, `retired` | where the shop first ran, and where `move` retired it (`moving.py`) |
| `.git/` | an empty repository, which keeps `git clean` out |
| `data/` | the store, its access keys, the secrets and the logs |
| `data/admin` | an empty file that records that the first admin account has been created |
| `data/rollback/` | the markers of the check for a rolled-back server (`rollback.py`) |
"""

from __future__ import annotations

import difflib
import fcntl
import os
import re
import shlex
import sys
from pathlib import Path
from typing import BinaryIO, Final

import click

import kvstore
from kvstore.unstable import make_private_directory, private_opener
from services.shared.local_shop import MAIN_STORE, STORE_VARIABLES
from services.shared.private_files import create_private_file, replace_file

DEFAULT_DIR: Final = Path("my-shop")
SETTINGS: Final = Path("settings.env")
KEYS_FILE: Final = Path("backup-keys")
FIRST_ADMIN_MARKER: Final = MAIN_STORE.directory / "admin"
TOKEN_FILE: Final = MAIN_STORE.directory / "token"
ARMED_MARKER: Final = MAIN_STORE.directory / "rollback/armed"
CLOSED_MARKER: Final = MAIN_STORE.directory / "rollback/closed"
SERVER_DIR: Final = Path("/srv/shop")
MOVED_MARKER: Final = Path("moved-to-server")
ORIGIN_FILE: Final = Path("origin")
RETIRED_MARKER: Final = Path("retired")
TRIAL_MARKER: Final = Path("trial")
KVSTORE_COMMAND: Final = (sys.executable, "-P", "-m", "kvstore.cli.main")
STORE_PORT: Final = 7411
CLIENT_PORT_OFFSET: Final = 10  # `kvstore dev` listens for clients this far above its base port
# These override both the settings file and the environment. SHOP_IS_TRIAL disables webhooks (services/shared/events).
_TRIAL_OVERRIDES: Final = {"MAIL_URL": "", "PAYMENT_PROVIDERS": "", "SHOP_IS_TRIAL": "1"}
# A comment or a shell word, which may span lines. `shlex` splits the same way, but does not report positions.
_TOKEN: Final = re.compile(r"""#[^\n]*|(?:[^ \t\n#'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+""", re.DOTALL)
_SETTINGS_TEMPLATE: Final = """\
# Your shop's settings, explained in `kvstore docs shop/start`. This file will contain passwords, so keep it private.
# To enable a setting, remove its leading # and keep the quotes. Then restart the shop.

# Your account details for bank transfers. To accept cards as well, enable the other three lines.
#BANK_TRANSFER_INSTRUCTIONS='Your name, IBAN DE00 0000 0000 0000 0000 00'
#PAYMENT_PROVIDERS='stripe bank_transfer'
#STRIPE_API_KEY='sk_live_...'
#STRIPE_WEBHOOK_SECRETS='whsec_...'

# A payment QR code to show with BANK_TRANSFER_INSTRUCTIONS: the name of a PNG or JPEG file in overlay/static.
#BANK_TRANSFER_IMAGE='pay.png'

# The mail server and the shop's public URL. Both are required to email customers.
#MAIL_URL='smtp://USER:PASSWORD@mail.example?from=Lamps <shop@lamps.example>'
#SHOP_URL='http://127.0.0.1:8000'

# Other host names that redirect to the shop on a server, separated by spaces.
#SHOP_REDIRECT_HOSTS='www.lamps.example'

# The maximum quantity of one product in an order, if you need more or less than the default.
#ORDER_UNITS='100'

# Where to store backups: an existing directory on another disk or machine.
#BACKUP_DIRECTORY='/mnt/other-disk/backups'

# The maximum size of the database. The default is 16GiB. Its disk should be three times as large.
#KVSTORE_QUOTA='32GiB'

# Other sites that may call the API, such as a custom storefront, separated by spaces.
#CORS_ORIGINS='https://app.lamps.example'

# The default language of pages, legal texts and emails, such as 'de'. Search assumes that your products use it too.
#SHOP_LANGUAGE='en'

# The time zone of pages, emails and invoices. The default is UTC.
#SHOP_TIME_ZONE='Europe/Berlin'

# The number of storefront and order service processes on a server. The defaults depend on its cores and memory.
#PAGES_PROCESSES='2'
#ORDERS_PROCESSES='1'

# Requests allowed per minute from one IP address, or 0 for no limit. Behind a CDN, also list its networks.
#SHOP_RATE_LIMIT='1200'
#SHOP_TRUSTED_PROXIES='192.0.2.0/24 2001:db8::/32'
"""
_TEMPLATE_NAMES: Final = re.findall(r"(?m)^#?([A-Z_]+)=", _SETTINGS_TEMPLATE)
_PREPARED_NAMES: Final = {"overlay", "data", "lost+found"}  # may be there before the first run
_MISSPELLING_SIMILARITY: Final = 0.9  # above that of two real settings, BANK_TRANSFER_MAX and BANK_TRANSFER_IMAGE


def read_settings(path: Path) -> dict[str, str]:
    """Parse a file of shell-style NAME='value' assignments, creating it from a template if it is missing.

    Raises OSError or `kvstore.StartupError`. Error messages never include values, which may be passwords.
    """
    if not path.exists():
        with create_private_file(path) as file:
            file.write(_SETTINGS_TEMPLATE.encode())
    try:
        words = shlex.split(path.read_text(encoding="utf-8-sig"), comments=True)
    except ValueError:
        raise kvstore.StartupError(f"{path} is not valid UTF-8, or contains an unclosed quote") from None
    settings: dict[str, str] = {}
    for word in words:
        match = re.fullmatch(r"([A-Z][A-Z0-9_]*)=(.*)", word, re.DOTALL)
        if match is None:
            location = f"at or after {[*settings][-1]}" if settings else "in its first setting"
            raise kvstore.StartupError(f"{path} has a syntax error {location}. Write each setting as NAME='value'")
        settings[match[1]] = match[2]
    return settings


def warn_of_ignored_settings(path: Path) -> None:
    """Print a warning for each repeated or misspelt setting. Raises the same errors as `read_settings`.

    An unknown name is no error, because a custom payment provider may read it.
    """
    settings = read_settings(path)
    text = path.read_text(encoding="utf-8-sig")
    for name in settings:
        lines = [str(text.count("\n", 0, token.start()) + 1) for token in _find_assignments(text, name)]
        if len(lines) > 1:
            location = f"lines {' and '.join(lines)} of {path.absolute()}"
            click.echo(f"Warning: {name} is set on {location}. The last one applies. Keep only one.", err=True)
        similar = difflib.get_close_matches(name, _TEMPLATE_NAMES, cutoff=_MISSPELLING_SIMILARITY)
        if similar and name not in similar:
            click.echo(f"Warning: {path.absolute()} sets the unknown {name}. Did you mean {similar[0]}?", err=True)


def _find_assignments(text: str, name: str) -> list[re.Match[str]]:
    return [token for token in _TOKEN.finditer(text) if token[0].lstrip("'\"").startswith(f"{name}=")]


def find_values(content: bytes, name: str) -> list[str]:
    """Return every value that a settings file assigns to `name`, even if the rest of the file is invalid."""
    assignments = _find_assignments(content.decode("utf-8-sig", "replace"), name)
    return [shlex.split(assignment[0])[0].partition("=")[2] for assignment in assignments]


def apply_settings() -> None:
    """Give this process the settings and modules of the shop in the working directory.

    Raises the same errors as `read_settings`.
    """
    sys.path.insert(0, os.getcwd())  # import custom providers from here, as the services do
    warn_of_ignored_settings(SETTINGS)
    os.environ.update(read_settings(SETTINGS) | (_TRIAL_OVERRIDES if TRIAL_MARKER.exists() else {}))
    for name in STORE_VARIABLES:
        os.environ.pop(name, None)


def enter_shop(shop_dir: Path) -> None:
    """Change to an existing shop's directory, and apply its settings. Raises OSError or `kvstore.StartupError`."""
    # On a server, root must neither run the owner's modules nor create files that the services cannot replace.
    if shop_dir.resolve() == SERVER_DIR and (os.geteuid() == 0 or not os.access(SERVER_DIR, os.R_OK)):
        raise kvstore.StartupError(f"{shop_dir} is installed on this server: use `sudo deploy/server.sh run COMMAND`")
    if not (shop_dir / SETTINGS).exists():
        raise kvstore.StartupError(f"{shop_dir / SETTINGS} does not exist: name the directory of an existing shop")
    exit_if_root_in_users_shop(shop_dir)
    os.chdir(shop_dir)
    apply_settings()


def set_setting(path: Path, name: str, value: str) -> None:
    """Atomically change a setting in place, or else enable the template's example, or else append it.

    Raises the same errors as `read_settings`.
    """
    if read_settings(path).get(name) == value:
        return
    text = path.read_text(encoding="utf-8-sig")
    assignment = f"{name}={shlex.quote(value)}"
    examples = [token for token in _find_assignments(text, f"#{name}") if token[0] in _SETTINGS_TEMPLATE]
    places = _find_assignments(text, name) or examples
    for place in reversed(places):
        text = text[: place.start()] + (assignment if place is places[0] else "") + text[place.end() :]
    replace_file(path, (text if places else f"{text.rstrip()}\n{assignment}\n").encode())


def local_backups(shop_dir: Path) -> Path:
    """Return the default backup directory, which is next to the shop directory so that it survives its deletion."""
    return Path(f"{shop_dir.resolve()}-backups")


def replaced_directories(shop_dir: Path) -> list[Path]:
    """Return the previous shop directories that restores have set aside."""
    return sorted(shop_dir.parent.glob(f"{shop_dir.name}.before-restore-*"))


def protect_from_git_clean(shop_dir: Path, *others: Path) -> None:
    """Keep `git clean -fdx` from deleting a shop, its default backups, its replaced directories and `others`.

    Git skips a directory that contains a repository. This one is bare, so that git also refuses to clean or commit from
    inside it. A server's directories are outside the clone and get none, because root must not run git with a
    configuration that a service can write. Raises OSError.
    """
    if shop_dir == SERVER_DIR:
        return
    for directory in (shop_dir, local_backups(shop_dir), *replaced_directories(shop_dir), *others):
        repository = directory / ".git"
        if not directory.is_dir() or not os.access(directory, os.W_OK) or repository.is_file():
            continue
        for name in ("objects", "refs"):  # some ways of copying omit empty directories
            make_private_directory(repository / name)
        if not (repository / "HEAD").exists():  # the owner may have a real repository here
            replace_file(repository / "config", b"[core]\nrepositoryformatversion = 0\nbare = true\n")
            replace_file(repository / "HEAD", b"ref: refs/heads/main\n")


def exit_if_installed(shop_dir: Path) -> None:
    """Exit if `server.py` has installed this shop, even partially, so that it cannot run twice."""
    is_link = shop_dir.resolve() == SERVER_DIR or (SERVER_DIR.exists() and not shop_dir.exists())  # or was deleted
    if is_link or (shop_dir / MOVED_MARKER).exists() or Path(f"{shop_dir}.moved").exists():
        sys.exit(f"{shop_dir} is installed on this server. Use `sudo deploy/server.sh install` or `restore`.")


def exit_if_root_in_users_shop(shop_dir: Path) -> None:
    """Exit if root is about to work in another user's shop, whose owner could not open the files that root creates."""
    if os.geteuid() == 0 and shop_dir.exists() and shop_dir.stat().st_uid != 0:
        sys.exit(f"{shop_dir} belongs to another user. Run this command as that user, without sudo.")


def exit_if_store_missing(shop_dir: Path) -> None:
    """Exit if an existing shop's store is missing, because backups of a new, empty one would displace the real ones."""
    was_used = (shop_dir / FIRST_ADMIN_MARKER).exists()
    # The first run creates the access keys before the backup keys.
    has_old_keys = (shop_dir / KEYS_FILE).exists() and not (shop_dir / MAIN_STORE.directory / "access").exists()
    if (was_used or has_old_keys) and not any((shop_dir / MAIN_STORE.directory).glob("n1/*")):
        sys.exit(
            f"The shop's data is missing from {shop_dir / MAIN_STORE.directory}. Mount its disk, or restore the shop:"
            f" see `kvstore docs shop/start`. To start a new shop, first move {shop_dir} away."
        )


def exit_if_not_a_shop(shop_dir: Path) -> None:
    """Exit if a directory holds other files, which a shop would back up and a restore would move away."""
    if not shop_dir.is_dir() or any((shop_dir / name).exists() for name in (SETTINGS, KEYS_FILE, ORIGIN_FILE)):
        return
    if {path.name for path in shop_dir.glob("[!.]*")} - _PREPARED_NAMES:
        sys.exit(f"{shop_dir.resolve()} contains other files, and no {SETTINGS}. Give the shop a directory of its own.")


def as_user(user: str, *, may_read_all: bool) -> list[str]:
    """Return a command prefix with which root runs a program as `user`.

    The program cannot gain privileges or inject input into root's terminal, and is killed when its parent exits.
    `may_read_all` lets it read, but not write, other users' files.
    """
    capabilities = "-all,+dac_read_search" if may_read_all else "-all"
    return [
        "setsid", "setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "--no-new-privs",
        "--pdeathsig=KILL", *(f"--{kind}={capabilities}" for kind in ("bounding-set", "inh-caps", "ambient-caps")),
        "--securebits=+no_setuid_fixup",  # otherwise access(2) ignores the capability
    ]  # fmt: skip


def lock_file(shop_dir: Path) -> Path:
    """Return the path of a shop's lock, which is outside its directory because a restore renames that."""
    return Path(f"{shop_dir}.lock")


def lock_shop(shop_dir: Path) -> BinaryIO:
    """Lock out other runs and restores until the returned file is closed. Raises OSError or `kvstore.StartupError`."""
    file = open(lock_file(shop_dir), "ab", opener=private_opener)  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise kvstore.StartupError(
            f"a shop or a restore is running in {shop_dir}: stop it", code="data_dir_in_use"
        ) from None
    return file
