"""An intruder copies a whole server, and the owner then follows the commands in docs/operate/security.md."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import textwrap
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import block_until
from services.admin.own_shop.archive import Keys
from services.orders.order.contacts import signed_token, token_version
from services.orders.records.orders import decode_order, order_key
from services.orders.records.restores import read_restore
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.authentication.signing_keys import SigningKey, SigningKeys
from tests.campaigns.deployed_shop import ORDERS, USERS
from tests.campaigns.one_machine.machine import Machine
from tests.campaigns.one_machine.visitors import Visitors
from tests.support.fakes.mail_server import EmailServer

_GUIDE = (ROOT / "docs/operate/security.md").read_text().partition("### A shop on one machine")[2]
_DISCARD_SECRETS, _REPLACE_SECRETS = map(textwrap.dedent, re.findall(r"```\n(.*?) *```", _GUIDE, re.S)[:2])
_MASTER_KEYS = ("USERS_MASTER_KEY", "ORDERS_MASTER_KEY")
_PLANTED_ADMIN = {"email": "intruder@example.com", "password": "granite-willow-47"}
_SECRET_FILES = (
    "srv/shop/backup-keys",
    "srv/shop/data/access/*",
    "srv/shop/data/secrets/*",
    "srv/shop/data/n1/KEY",
    "var/lib/shop/*/data/secrets/*",
    "var/lib/caddy/**/*.key",
)


class Loot:
    """The secrets in a server's files and in its store, as they are now."""

    def __init__(self, machine: Machine) -> None:
        self.files = _read_secret_files(machine)
        self.signing_key, self.link_key = asyncio.run(self._read_keys())

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[kvstore.Client]:
        master_keys = {name: self.files[f"srv/shop/data/secrets/{name}"].decode() for name in _MASTER_KEYS}
        with patch.dict(os.environ, master_keys):
            async with kvstore.connect(_store_url(self.files["srv/shop/data/access/admin"])) as store:
                yield store

    async def _read_keys(self) -> tuple[SigningKey, str]:
        async with self.connect() as store:
            return await SigningKeys(store).current(), (await read_restore(store)).link_key

    async def forge_link(self, order: int, guest: int, link_key: str) -> str:
        """Sign the currently valid version of a link with another key, as if the intruder had guessed that version."""
        async with self.connect() as store:
            restore = await read_restore(store)
            version = token_version(decode_order((await store.get(order_key(order))).value), restore)
            return await signed_token(personal_data(store, Service.ORDERS), order, guest, version, link_key)


def _read_secret_files(machine: Machine) -> dict[str, bytes]:
    paths = (path for pattern in _SECRET_FILES for path in machine.root.glob(pattern))
    return {str(path.relative_to(machine.root)): path.read_bytes().strip() for path in paths}


def _store_url(key_file: bytes) -> str:
    return f"kvstore://{key_file.decode()}@127.0.0.1:7421"


async def rehearse(machine: Machine, visitors: Visitors, restore_command: str) -> None:
    async with EmailServer.open() as mail_server:
        await asyncio.to_thread(_rehearse, machine, visitors, restore_command, mail_server)


def _rehearse(machine: Machine, visitors: Visitors, restore_command: str, mail_server: EmailServer) -> None:
    machine.run("sudo tee -a my-shop/settings.env", f"MAIL_URL={shlex.quote(mail_server.url)}\n")
    machine.run("sudo deploy/server.sh install")
    placed = visitors.place_order()
    order, guest = placed["order"]["id"], placed["order"]["user_id"]
    order_path = f"{ORDERS}/v1/orders/{order}"
    account_id = visitors.call("GET", f"{USERS}/v1/users/me", token=visitors.sign_in()["account_token"])["id"]
    machine.take_snapshot()
    restore_point = re.findall(r"all changes up to (\S+Z)", machine.run("sudo deploy/server.sh install"))[0]

    def stolen_admin_token(loot: Loot) -> str:
        return loot.signing_key.sign(account_id, Role.ADMIN)

    first_loot = Loot(machine)
    session = visitors.sign_in()
    api_key = _create_api_key(visitors, session["access_token"])
    forged_link = asyncio.run(first_loot.forge_link(order, guest, first_loot.link_key))
    for token in (stolen_admin_token(first_loot), api_key, forged_link):
        visitors.call("GET", order_path, token=token)
    machine.run("sudo tee my-shop/planted.py", "# the intruder's module\n")
    machine.run("sudo deploy/server.sh install")

    machine.revert_to_snapshot()
    machine.run(f"{restore_command} --at {restore_point} --keep-current-files")
    assert not (machine.root / "srv/shop/planted.py").exists()
    # Assume that the share's password was changed too late, so the restored shop's keys are stolen as well.
    second_loot = Loot(machine)
    del second_loot.files["srv/shop/data/n1/KEY"]  # the backups do not contain it
    visitors.call("GET", order_path, token=stolen_admin_token(second_loot))
    late_api_key = _create_api_key(visitors, visitors.sign_in()["access_token"])
    create_admin = f"run create-staff --email {_PLANTED_ADMIN['email']} --role admin --password-stdin"
    machine.run(f"sudo deploy/server.sh {create_admin}", _PLANTED_ADMIN["password"])
    machine.run("sudo bash", _DISCARD_SECRETS)
    machine.run(_REPLACE_SECRETS)
    stolen_credentials = visitors.change_credentials()
    owner = visitors.sign_in()
    visitors.demote_other_admins(owner["account_token"])
    token = owner["access_token"]
    for key in visitors.call("GET", f"{ORDERS}/v1/api-keys", token=token):
        visitors.call("POST", f"{ORDERS}/v1/api-keys/{key['id']}/revoke", token=token)
    confirmation = {"noticed_at": visitors.call("GET", f"{ORDERS}/v1/restore", token=token)["noticed_at"]}
    visitors.call("POST", f"{ORDERS}/v1/restore/confirm", confirmation, token)

    current = Loot(machine)
    later = visitors.place_order()["order"]
    for loot in (first_loot, second_loot):
        asyncio.run(_check_files_are_useless(loot, current))
        _check_backups_reveal_nothing_new(machine, loot, current)
        assert visitors.status("GET", order_path, stolen_admin_token(loot)) == 401
        for target, buyer in ((order, guest), (later["id"], later["user_id"])):
            forged_link = asyncio.run(current.forge_link(target, buyer, loot.link_key))
            assert visitors.status("GET", f"{ORDERS}/v1/orders/{target}", forged_link) == 401
    for token in (session["access_token"], api_key, late_api_key, placed["token"]):
        assert visitors.status("GET", order_path, token) == 401
    for path, body in (("", stolen_credentials), ("/refresh", {"refresh_token": session["refresh_token"]})):
        with visitors.send("POST", f"{USERS}/v1/sessions{path}", body) as response:
            assert response.status == 401, response.read()
    planted = visitors.start_session(_PLANTED_ADMIN)
    assert visitors.call("GET", f"{USERS}/v1/users/me", token=planted["account_token"])["role"] == "customer"

    def has_working_link() -> bool:
        texts = (message.get_body(("plain",)).get_content() for _, message in mail_server.mails)
        links = re.findall(rf"guest-{order}-[\w-]+", " ".join(texts))
        return any(visitors.status("GET", order_path, link) == 200 for link in links)

    block_until(has_working_link)
    machine.run("sudo sed -i /^MAIL_URL=/d my-shop/settings.env && sudo deploy/server.sh install")


def _create_api_key(visitors: Visitors, token: str) -> str:
    body = {"name": "Planted", "scopes": ["orders:read"]}
    return str(visitors.call("POST", f"{ORDERS}/v1/api-keys", body, token)["secret"])


def _check_backups_reveal_nothing_new(machine: Machine, loot: Loot, current: Loot) -> None:
    (keys_file := machine.root / "stolen-keys").write_bytes(loot.files["srv/shop/backup-keys"])
    keys = Keys(keys_file)
    archives = list(machine.disks.glob(f"**/{keys.shop}/*/files-*.zip.age"))
    assert archives
    for archive in archives:
        assert not {content.strip() for content in keys.unpack(archive).values()} & set(current.files.values())


async def _check_files_are_useless(loot: Loot, current: Loot) -> None:
    for name, content in loot.files.items():
        assert content not in current.files.values(), f"{name} is still in use"
        if "/access/" in name:
            async with kvstore.connect(_store_url(content)) as store:
                with pytest.raises(kvstore.KvError) as raised:
                    await store.get("orders/keys")
                assert raised.value.code == "unauthenticated", name
