"""The folder of a shop, such as `my-shop`.

| in the directory | holds |
|---|---|
| `settings.env` | the owner's variables for payments and emails. The first start makes it |
| `overlay/` | the owner's templates, styles and translations |
| `backup-keys` | the keys of the backups (`archive.py`) |
| `trial` | nothing. It says that this is a trial restore, which must not act as the real shop |
| `data/` | the store, its access keys, the secrets and the logs, as `make run` has them |
| `data/admin` | nothing. It says that the first admin has got an account |
"""

from __future__ import annotations

import fcntl
import re
import shlex
import sys
from pathlib import Path
from typing import BinaryIO, Final

import kvstore
from services.shared.local_shop import MAIN_STORE
from services.shared.private_files import create_private_file, private_opener, replace_file

SETTINGS: Final = Path("settings.env")
KEYS: Final = Path("backup-keys")
FIRST_ADMIN: Final = MAIN_STORE.directory / "admin"
TOKEN: Final = MAIN_STORE.directory / "token"
ON_SERVER: Final = Path("/srv/shop")
MOVED: Final = Path("moved-to-server")
TRIAL: Final = Path("trial")
KVSTORE: Final = (sys.executable, "-m", "kvstore.cli.main")
CLIENT_PORT_ABOVE: Final = 10  # `kvstore dev` listens for clients this far above its base port
_NEW_SETTINGS: Final = """\
# The settings of your shop. docs/shop/start.md explains them. This file will have passwords, so keep it to yourself.
# Remove the # before a line to use it, and keep the quotes. Then stop the shop, and start it again.

# Your bank account. With it, customers can pay by bank transfer. For cards, also use the three lines after it.
#BANK_TRANSFER_INSTRUCTIONS='Your name, IBAN DE00 0000 0000 0000 0000 00'
#PAYMENT_PROVIDERS='stripe bank_transfer'
#STRIPE_API_KEY='sk_live_...'
#STRIPE_WEBHOOK_SECRETS='whsec_...'

# The mail server, and the address at which customers reach the shop. Without them, customers get no emails.
#MAIL_URL='smtp://USER:PASSWORD@mail.example?from=Lamps <shop@lamps.example>'
#SHOP_URL='http://127.0.0.1:8000'

# Where the backups go: a directory that exists, on another disk or machine.
#BACKUP_DIRECTORY='/mnt/other-disk/backups'

# Other sites whose pages may call the API, such as a storefront of your own. Put spaces between them.
#CORS_ORIGINS='https://app.lamps.example'

# The default language of pages, legal texts and emails. Search expects your products in it.
#SHOP_LANGUAGE='en'

# The time zone of pages, emails and invoices. Without it, they use UTC.
#SHOP_TIME_ZONE='Europe/Berlin'

# On a server: the processes of the pages and of the order service. Without these, its cores and memory decide.
#PAGES_PROCESSES='2'
#ORDERS_PROCESSES='1'

# The requests a minute that one address may send, or 0 for no limit. Behind a CDN, also list its networks.
#SHOP_RATE_LIMIT='1200'
#SHOP_TRUSTED_PROXIES='192.0.2.0/24 2001:db8::/32'
"""


def read_settings(path: Path) -> dict[str, str]:
    """Return the variables in a file, which has NAME='value' as a shell does. If the file is missing, make it. Raises
    OSError and `kvstore.StartupError`. No message repeats a value, because it may be a password."""
    if not path.exists():
        with create_private_file(path) as file:
            file.write(_NEW_SETTINGS.encode())
    try:
        words = shlex.split(path.read_text(encoding="utf-8-sig"), comments=True)
    except ValueError:
        raise kvstore.StartupError(f"{path} is not UTF-8, or a quote in it has no end") from None
    settings: dict[str, str] = {}
    for word in words:
        found = re.fullmatch(r"([A-Z][A-Z0-9_]*)=(.*)", word, re.DOTALL)
        if found is None:
            place = f"at or after {[*settings][-1]}" if settings else "in its first setting"
            raise kvstore.StartupError(f"{path} has a mistake {place}. Write each setting as NAME='value'")
        settings[found[1]] = found[2]
    return settings


def set_setting(path: Path, name: str, value: str) -> None:
    """Set a variable of one line in a file of settings, atomically. Raises as `read_settings` does."""
    if read_settings(path).get(name) != value:
        others = re.sub(rf"(?m)^{name}=.*\n?", "", path.read_text(encoding="utf-8-sig"))
        replace_file(path, f"{others.rstrip()}\n{name}={shlex.quote(value)}\n".encode())


def local_backups(folder: Path) -> Path:
    """Return where the backups go without BACKUP_DIRECTORY: beside the folder, so that they outlive it."""
    return Path(f"{folder.resolve()}-backups")


def set_aside(folder: Path) -> list[Path]:
    """Return the folders that restores have replaced."""
    return sorted(folder.parent.glob(f"{folder.name}.before-restore-*"))


def refuse_installed(folder: Path) -> None:
    """End the process if `server.py` has taken over the folder, or has begun to: a shop must not run twice."""
    if folder.resolve() == ON_SERVER or (folder / MOVED).exists() or Path(f"{folder}.moved").exists():
        sys.exit(f"{folder} is installed on this server. Use `sudo deploy/server.sh install`, or its `restore`.")


def refuse_lost_store(folder: Path) -> None:
    """End the process if the folder has had a store, and has lost it. The backups of a new, empty store would take the
    place of the real ones."""
    was_used = (folder / FIRST_ADMIN).exists()
    # A first start makes the access keys before the keys of the backups.
    has_old_keys = (folder / KEYS).exists() and not (folder / MAIN_STORE.directory / "access").exists()
    if (was_used or has_old_keys) and not any((folder / MAIN_STORE.directory).glob("n1/*")):
        sys.exit(
            f"The shop's data are missing in {folder / MAIN_STORE.directory}. Mount their disk, or restore the shop:"
            f" see docs/shop/start.md. To begin a new shop, first move {folder} away."
        )


def as_user(user: str, *, may_read_all: bool) -> list[str]:
    """Return the words with which root starts a command as another user. The command cannot gain rights or type into
    root's terminal, and ends with its parent. `may_read_all` lets it read, but not write, the files of others."""
    rights = "-all,+dac_read_search" if may_read_all else "-all"
    return [
        "setsid", "setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs",
        "--pdeathsig=KILL", *(f"--{kind}={rights}" for kind in ("bounding-set", "inh-caps", "ambient-caps")),
        "--securebits=+no_setuid_fixup",  # otherwise access(2) ignores the capability
    ]  # fmt: skip


def locked(folder: Path) -> BinaryIO:
    """Keep other starts and restores out, until the result is closed. Raises OSError and `kvstore.StartupError`."""
    file = open(f"{folder}.lock", "ab", opener=private_opener)  # noqa: SIM115  # not inside: a restore renames the folder
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise kvstore.StartupError(f"a shop or a restore runs in {folder}: stop it", code="data_dir_in_use") from None
    return file
