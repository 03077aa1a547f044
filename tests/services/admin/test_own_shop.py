"""Follow docs/shop/start.md in a browser without JavaScript, from an empty shop to a shipped order."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import pytest
from aiosmtpd.controller import Controller
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect, sync_playwright

import kvstore
from bench.rig.cluster import free_base_port, free_ports, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S, block_until
from bench.rig.process import Process, python
from demo.sandbox import PROVIDERS
from services.admin.own_shop.layout import CLIENT_PORT_OFFSET, read_settings
from services.admin.own_shop.start import _build_commands, check_payments
from services.orders.migrations import MIGRATIONS
from services.orders.records.backups import read_backup
from services.orders.records.software_releases import RELEASE_5_0
from services.shared.local_shop import LocalStore
from services.shared.private_files import ADMIN
from services.shared.serving.serve import CannotServe
from services.shared.store.migrations import Position, UpgradeState
from services.shared.store.records import encode
from tests.services.admin.guide_reader import GUIDE, GuideReader, open_page, ship, sign_in
from tests.services.admin.make_shop import OWNER, own_shop
from tests.services.full_store import fill_store
from tests.support.browser import CHROMIUM_ARGS, NO_CHROMIUM, RUN_AXE, find_chromium
from tests.support.fakes.mail_server import EmailServer


def code_blocks(language: str) -> str:
    return "".join(re.findall(rf"```{language}\n(.*?)```", GUIDE, re.DOTALL))


@pytest.mark.slow
@pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)
def test_guide_leads_from_empty_shop_to_shipped_and_invoiced_order(tmp_path: Path) -> None:
    """The settings are written up front to avoid a restart."""
    port, email_server, (email_port,) = free_base_port(), EmailServer(), free_ports(1)
    url = f"http://127.0.0.1:{port}"
    snapshots = dict[str, str]()
    settings = code_blocks("sh").replace("USER:PASSWORD@mail.example", f"127.0.0.1:{email_port}")
    (tmp_path / "my-shop").mkdir()
    (tmp_path / "my-shop" / "settings.env").write_text(settings.replace("http://127.0.0.1:8000", url))
    (tmp_path / "products.csv").write_text(code_blocks("text"))
    expect.set_options(timeout=PATIENCE_S * 1000)
    with ExitStack() as stack:
        (server := Controller(email_server, "127.0.0.1", email_port, ready_timeout=PATIENCE_S)).start()
        stack.callback(server.stop)
        output = stack.enter_context(own_shop(tmp_path, port, free_base_port()))
        playwright = stack.enter_context(sync_playwright())
        browser = stack.enter_context(playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS))
        owner, customer = (GuideReader(open_page(browser, url, java_script_enabled=False), snapshots) for _ in range(2))

        sign_in(owner, re.findall(r"with the password (\S+)", output)[0])
        set_up(owner, tmp_path / "products.csv")
        buy(customer, email_server)
        # The owner's email omits orders that have been handled, so it must arrive first.
        block_until(
            lambda: any(to == [OWNER] and "order" in message["Subject"].lower() for to, message in email_server.mails)
        )
        ship(owner)
        owner.page.goto("/staff")
        owner.wait_for_text("#backups", "Time since last backup")
        owner.wait_for_text("#backups", "on the same disk as the shop")
        customer.wait_for_text("#waits", "on its way with DHL")
        customer.press(re.compile("Invoice 000001"))
        customer.take_snapshot()
        invoice = customer.page.locator("#document")
        for text in ("Tea & Linen", "DE123456789", "Gartenweg 12", "SHIRT M", "19 %", "€46.90"):
            expect(invoice).to_contain_text(text)
        expect(customer.page.locator(".brand img")).not_to_have_js_property("naturalWidth", 0)
        block_until(lambda: any("DHL" in str(message) for _, message in email_server.mails))
        assert "Test email from Tea & Linen" in [message["Subject"] for _, message in email_server.mails]
        assert list(accessibility_violations(open_page(browser, url), snapshots)) == []


@pytest.mark.slow
def test_shop_takes_its_quota_from_the_settings_and_upgrades_when_full(tmp_path: Path) -> None:
    port = free_base_port()
    store_port = free_base_port()
    store = LocalStore(tmp_path / "my-shop/data", f"127.0.0.1:{store_port + CLIENT_PORT_OFFSET}")

    async def fill() -> None:
        async with kvstore.connect(store.url(ADMIN)) as client:
            assert await MIGRATIONS.state(client) is UpgradeState.FINISHED
            await client.delete(RELEASE_5_0.approval_key)
            await client.put(MIGRATIONS.position_key, encode(Position(RELEASE_5_0.number - 1)))
            await fill_store(client)

    async def upgrade_state() -> UpgradeState:
        async with kvstore.connect(store.url(ADMIN)) as client:
            return await MIGRATIONS.state(client)

    (tmp_path / "my-shop").mkdir()
    (tmp_path / "my-shop/settings.env").write_text("KVSTORE_QUOTA='2MiB'")
    with own_shop(tmp_path, port, store_port):
        asyncio.run(fill())
    (tmp_path / "terminal.txt").unlink()
    with own_shop(tmp_path, port, store_port) as output:
        assert "/staff" in output
        assert asyncio.run(upgrade_state()) is not UpgradeState.UNFINISHED


@pytest.mark.slow
def test_new_shop_that_is_restored_from_its_backup_still_sells_nothing_undecided(tmp_path: Path) -> None:
    port, store_port = free_base_port(), free_base_port()
    store = LocalStore(tmp_path / "my-shop/data", f"127.0.0.1:{store_port + CLIENT_PORT_OFFSET}")

    def delivers() -> bool:
        with urlopen(f"http://127.0.0.1:{port + 2}/v1/shipping-and-payment") as response:
            return bool(json.load(response)["delivers"])

    async def wait_for_backup() -> None:
        async with kvstore.connect(store.url(ADMIN)) as client:

            async def is_backed_up() -> bool:
                return (await read_backup(client))[0].age_seconds is not None

            await until(is_backed_up, PATIENCE_S, "a backup")

    (tmp_path / "my-shop").mkdir()
    (tmp_path / "my-shop/settings.env").write_text("SHOP_URL='https://lamps.example'")
    with own_shop(tmp_path, port, store_port):
        assert not delivers()
        asyncio.run(wait_for_backup())
    options = ["--from", "my-shop-backups", "--keys", "my-shop/backup-keys", "--store-port", str(store_port)]
    restore = Process(tmp_path / "restore.txt", python("services", "restore", *options), directory=tmp_path)
    assert restore.start().reap() == 0, restore.log()
    (tmp_path / "terminal.txt").unlink()
    with own_shop(tmp_path, port, store_port):
        assert not delivers()


def set_up(owner: GuideReader, products: Path) -> None:
    page = owner.page
    owner.press("Setup")
    owner.type({"Shop name": "Tea & Linen"})
    page.get_by_label("Logo (optional)").set_input_files(ROOT / "docs" / "cup.webp")
    owner.press("Save")

    owner.press("Import a file")
    page.get_by_label("CSV file").set_input_files(products)
    page.get_by_label("Price currency").select_option("EUR")
    owner.press("Import")
    expect(page.get_by_role("heading", name="Import complete")).to_be_visible()

    owner.press("Tax and shipping")
    page.get_by_label("Shop country").select_option("DE")
    owner.press("Save")
    owner.save("Add shipping rate", {"Price": "4.90", "Longest delivery time": "4"})
    owner.save("Add tax rate", {"Rate in percent": "19"})

    owner.press("Invoices")
    page.get_by_label("Country").select_option("DE", force=True)
    address = {"Street": "Am Markt 1", "Postal code": "10115", "City": "Berlin"}
    owner.save("Seller details", {**address, "VAT ID": "DE123456789"})

    owner.press("Setup")
    owner.type({"Email": OWNER})
    owner.press("Send a test email")
    for title in ("Terms of sale", "Returns policy", "Privacy policy", "Legal notice"):
        owner.press(title)
        owner.type({"Text": f"Our text: {title}"})
        owner.press("Publish")

    owner.press("Manufacturers")
    for brand in page.locator("#manufacturers a").all_inner_texts():
        owner.press(brand)
        manufacturer = {
            "name": "Linen Ltd",
            "electronic_address": "linen@example.com",
            "address": "Am Markt 2, 10115 Berlin",
        }
        for name, value in manufacturer.items():
            page.locator(f"[name={name}]").fill(value)
        page.locator("[name=country]").select_option("DE")
        owner.press("Save")
    page.get_by_label("Image").set_input_files(ROOT / "docs" / "cup.webp")
    owner.press("Save")
    owner.press("Setup")
    expect(page.locator("#all-done")).to_have_text("Setup is complete.")


def buy(customer: GuideReader, email_server: EmailServer) -> None:
    customer.page.goto("/")
    customer.press(re.compile("Linen shirt"))
    customer.press(re.compile(r"^\s*M\s*$"))
    customer.press("Add to cart")
    customer.press("Go to checkout")
    address = {"Full name": "Ada", "Street": "Gartenweg 12", "Postal code": "10115", "City": "Berlin"}
    customer.type({"Email": "ada@example.com", **address})
    customer.press(re.compile("Order and pay €46.90"))
    block_until(lambda: any(to == ["ada@example.com"] for to, _ in email_server.mails))
    text = next(message for to, message in email_server.mails if to == ["ada@example.com"]).get_body(("plain",))
    assert text is not None
    assert re.search(r"Please pay .* by .* \(Central European", text.get_content())
    customer.page.goto(re.findall(r"http\S+", text.get_content())[0])
    customer.wait_for_text("main", "IBAN DE00")


def accessibility_violations(page: Page, snapshots: dict[str, str]) -> Iterator[str]:
    """Yield the violations that axe finds in each snapshot, with all forms expanded.

    Snapshots are used because axe needs JavaScript, which is disabled in the live pages.
    """
    page.goto("/terms")
    page.evaluate(Axe().axe_script)
    for url, html in snapshots.items():
        page.evaluate(
            """(html) => {
              const copy = new DOMParser().parseFromString(html, "text/html");
              copy.querySelectorAll("details").forEach((details) => details.open = true);
              document.title = copy.title;
              document.body.replaceChildren(...copy.body.childNodes);
            }""",
            html,
        )
        yield from (f"{url}: {violation}" for violation in page.evaluate(RUN_AXE, {}))


def test_settings_syntax_error_does_not_reveal_secrets(tmp_path: Path) -> None:
    path = tmp_path / "settings.env"
    assert read_settings(path) == {}
    assert path.stat().st_mode & 0o077 == 0
    path.write_text(re.sub(r"#(?=[A-Z_]+=)", "", path.read_text()))
    assert read_settings(path)["MAIL_URL"].endswith("from=Lamps <shop@lamps.example>")
    path.write_text("MAIL_URL=smtp://ada:two secret@mail.example")
    with pytest.raises(kvstore.StartupError, match="at or after MAIL_URL") as raised:
        read_settings(path)
    assert "secret" not in str(raised.value)


def test_public_shop_rejects_test_payment_providers() -> None:
    public_settings = {"SHOP_URL": "https://lamps.example"}
    for provider in PROVIDERS:
        with pytest.raises(kvstore.StartupError, match="without paying"):
            check_payments({**public_settings, "PAYMENT_PROVIDERS": f"bank_transfer {provider}"})
    with pytest.raises(CannotServe, match="Unknown provider sandbox"):
        check_payments({**public_settings, "PAYMENT_PROVIDERS": "sandbox"})
    local_settings = {"SHOP_URL": "http://localhost:8000", "PAYMENT_PROVIDERS": PROVIDERS[0]}
    for variables in ({}, local_settings, public_settings, {**public_settings, "PAYMENT_PROVIDERS": "bank_transfer"}):
        check_payments(variables)


def test_order_emails_are_never_written_to_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Customers see the bank details only through an emailed link, which they cannot open if it is in a file."""
    monkeypatch.chdir(tmp_path)
    assert "--email-directory" not in _build_commands({}, OWNER, 8000, 7411)["orders"]
