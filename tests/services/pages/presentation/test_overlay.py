from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

import aiohttp
import pytest
from structlog.testing import capture_logs
from yarl import URL

import kvstore
from bench.rig.patience import until
from services.admin.check_overlay import validate_overlay
from services.orders.emails.template_values import EXAMPLES
from services.pages.serving.rendering import TEMPLATES, check_templates
from services.pages.visitor.localization import Reader
from services.shared.emails.options import configure_email
from services.shared.emails.rendering import Templates
from services.shared.overlay import Overlay
from services.shared.serving.serve import CannotServe
from services.shared.time_zone import shop_zone
from tests.services.pages.catalogue import TEMPLATE
from tests.services.pages.conftest import SECRET, Pages
from tests.services.pages.presentation.overlays import HOME_TEMPLATE, docs_example, po_entry, write_files

pytestmark = pytest.mark.integration

PAID_EMAIL = "emails/order-paid.txt"
FRENCH_CATALOGUE = "locale/fr.po"
EXTENDS = '{% extends "original/shop/products.html" %}'


async def get(pages: Pages, path: str, status: int = 200) -> str:
    url = URL(f"{pages.server.make_url('/')}{path[1:]}", encoded=True)
    async with aiohttp.request("GET", url, headers={"Accept-Language": "fr-CA"}) as response:
        assert response.status == status
        return await response.text()


async def test_documented_examples_work(pages: Pages, tmp_path: Path) -> None:
    french = TEMPLATE.read_text(encoding="utf-8") + docs_example("start.md", "po")
    for message, text in {
        "Payment confirmed for order %(number)s": "%(number)s payée",
        "Categories": r"\"Rayons\"",
    }.items():
        french = french.replace(po_entry(message, ""), po_entry(message, text))
    files = {
        "style.css": docs_example("start.md", "css"),
        HOME_TEMPLATE: docs_example("start.md", "jinja"),
        "templates/base.html": docs_example("overlay.md", "jinja"),
        PAID_EMAIL: docs_example("emails.md", "jinja"),
        FRENCH_CATALOGUE: french,
        "static/icon.png": "an icon",
        "static/.git/config": "hidden",
    }
    validate_overlay(directory := write_files(tmp_path / "overlay", files))
    await pages.serve(overlay=(overlay := Overlay(directory)), has_cache=True)
    home = await get(pages, "/")
    for expected in (
        "Tissé à la main",
        'lang="fr"',
        "mailto:",
        '"/static/icon.png"',
        "All products",
    ):
        assert expected in home
    results = await get(pages, "/?q=cup")
    assert ("Tissé" in results, '"&#34;Rayons&#34;"' in results) == (False, True)
    assert (await get(pages, re.findall(r"/style-\w+\.css", home)[0])).endswith(files["style.css"])
    assert await get(pages, "/static/icon.png") == "an icon"
    (directory / "static/icon.png").unlink()
    await get(pages, "/static/icon.png", 404)
    (directory / "static/icon.png").symlink_to(__file__)
    for name in ("icon.png", ".git/config", "../style.css", "%2e%2e%2fstyle.css"):
        await get(pages, f"/static/{name}", 404)
    await get(pages, "/terms")
    email = Templates("<Lamps>", overlay=overlay).write("1", "order-paid", "", "fr-CA", EXAMPLES["order-paid"])
    assert (email.subject, "wrapping" in email.text, "&lt;Lamps&gt;" in email.html) == ("1234 payée", True, True)


async def test_overlay_can_fill_blocks_next_to_price_and_buttons(pages: Pages, tmp_path: Path) -> None:
    def override_blocks(template: str, **blocks: str) -> dict[str, str]:
        parts = (f"{{% block {name} %}}{text}{{% endblock %}}" for name, text in blocks.items())
        return {f"templates/{template}": f'{{% extends "original/{template}" %}}' + "".join(parts)}

    files = override_blocks(
        "shop/product.html", beside_price="Only {{ variant.sku }}", beside_cart_button="Free returns"
    )
    files |= override_blocks("shop/checkout.html", beside_order_button="Pay {{ cart.total }} safely")
    validate_overlay(directory := write_files(tmp_path / "overlay", files))
    await pages.serve(overlay=Overlay(directory))
    customer = await pages.customer()
    assert re.search("Only cup.*Free returns", (await customer.open("/products/cup")).text())
    await customer.submit("add", {"quantity": 1})
    assert "Pay 1250 safely" in (await customer.open("/checkout")).text()


def test_copies_of_builtin_templates_are_valid(tmp_path: Path) -> None:
    names = ("base.html", "shop/cart.html", "invoice.html")  # the invoice extends a template and defines a macro
    write_files(tmp_path, {f"templates/{name}": (TEMPLATES / name).read_text() for name in names})
    validate_overlay(tmp_path)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (HOME_TEMPLATE, "\n{% if %}", "line 2"),
        (HOME_TEMPLATE, "{{ 1|nice }}", "No filter named 'nice'"),
        (HOME_TEMPLATE, "{% if category %}{{ titel }}{% endif %}", "unknown variable 'titel'"),
        (HOME_TEMPLATE, "{{ product.name }}", "unknown variable 'product'"),
        (HOME_TEMPLATE, EXTENDS + "{% block welcom %}{% endblock %}", "unknown block 'welcom'"),
        (HOME_TEMPLATE, '{% extends "shop/products.html" %}', "original/shop/products.html"),
        (HOME_TEMPLATE, '{% include "_banner.html" %}', "_banner.html"),
        (HOME_TEMPLATE, "{{ dict(a=1, a=2) }}", "repeated"),
        (HOME_TEMPLATE, "{% if category %}{{ 1|nice }}{% endif %}", "unknown filter or test 'nice'"),
        (HOME_TEMPLATE, '{{ _("20% off") }}', "%%"),
        (HOME_TEMPLATE, EXTENDS + "<h1>Welcome</h1>", "into a block"),
        (HOME_TEMPLATE, "{% block welcome %}Hello{% endblock %}", "not a complete page"),
        ("templates/parts.html", '{% extends "original/parts.html" %}{% macro time() %}{% endmacro %}', "macro 'time'"),
        ("templates/shop/product.html", "{{ product.nmae }}", "no attribute 'nmae'"),
        (HOME_TEMPLATE, "{{ lipsum.__globals__ }}", "private attribute '__globals__'"),
        ("templates/home.html", "", "does not override any template"),
        ("styles.css", "", "unrecognised file"),
        ("style.css", "\udce9", "UTF-8"),
        ("locale/xx.po", "", "unrecognised file"),
        ("emails/en/order-paid.txt", "Paid\n\nThanks", "does not override any template"),
        (PAID_EMAIL, "Paid\n\n{{ carrier }}", "'carrier' is undefined"),
        (PAID_EMAIL, "Only one line", "needs a subject line"),
        (FRENCH_CATALOGUE, 'msgid "Cart"\nmsgstr Panier', "line 1: expected msgid"),
        (FRENCH_CATALOGUE, 'msgid "Cart"\nmsgstr "Panier', "line 1: expected msgid"),
        (FRENCH_CATALOGUE, '"Panier"', "line 1: expected msgid"),
        (FRENCH_CATALOGUE, "#" + po_entry("Free", "Gratuit") + po_entry("Cart", "Panier"), "line 2: expected msgid"),
        (FRENCH_CATALOGUE, 'msgid "Cart"\nmsgid_plural "Carts"\nmsgstr[0] "Panier"', "line 1: expected msgid"),
        (FRENCH_CATALOGUE, po_entry("Cart", "Panier") + 'msgstr "Gratuit"', "line 3: expected msgid"),
        (FRENCH_CATALOGUE, po_entry("Order %(number)s", "Commande %(numero)s"), "needs %(number)s"),
        (FRENCH_CATALOGUE, po_entry("Order %(number)s", "Commande"), "needs %(number)s"),
        (FRENCH_CATALOGUE, po_entry("Free", "100 % gratuit"), "%%"),
        (FRENCH_CATALOGUE, po_entry("Cart", "<b>Panier</b>"), "without HTML"),
    ],
)
def test_validation_error_names_the_file_and_the_problem(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(CannotServe, match=f"{name}.*{re.escape(message)}"):
        validate_overlay(write_files(tmp_path, {name: text}))


def test_symlinks_are_reported_and_not_served(tmp_path: Path) -> None:
    directory = write_files(tmp_path, {"secrets/key": "secret", "overlay/static/a.png": ""}) / "overlay"
    for name, target in {"style.css": "secrets/key", "static/b.png": "secrets/key", "static/all": "secrets"}.items():
        (directory / name).symlink_to(tmp_path / target)
    overlay = Overlay(directory)
    assert (overlay.style, [*overlay.static], len(overlay.errors)) == ("", ["a.png"], 3)


@pytest.mark.parametrize("name", ["static/fonts~", "static/fr.mo", "static/key", "style.css"])
@pytest.mark.parametrize("create_link", [os.symlink, os.link])
def test_links_are_rejected_or_ignored(tmp_path: Path, name: str, create_link: Callable[[Path, Path], None]) -> None:
    directory = write_files(tmp_path, {"key": "secret", "overlay/static/a.png": ""}) / "overlay"
    create_link(tmp_path / "key", directory / name)
    overlay = Overlay(directory)
    assert (overlay.style, [*overlay.static]) == ("", ["a.png"])
    assert bool(overlay.errors) == (create_link is os.symlink or not name.endswith(("~", ".mo")))


def test_named_pipe_is_rejected(tmp_path: Path) -> None:
    os.mkfifo(write_files(tmp_path, {"static/a.png": ""}) / "static/pipe")
    with pytest.raises(CannotServe, match=r"static/pipe.*special file"):
        validate_overlay(tmp_path)


async def test_link_created_after_startup_is_not_served(pages: Pages, tmp_path: Path) -> None:
    files = {"secrets/key": "secret", "overlay/static/fonts/key": "", "overlay/static/a.css": "ours"}
    static = write_files(tmp_path, files) / "overlay/static"
    await pages.serve(overlay=Overlay(static.parent))
    (static / "fonts").rename(tmp_path / "fonts")
    (static / "fonts").symlink_to(tmp_path / "secrets")
    await get(pages, "/static/fonts/key", 404)
    os.link(tmp_path / "secrets/key", static / "a.css.gz")  # aiohttp would prefer a precompressed sibling
    url = pages.server.make_url("/static/a.css")
    async with aiohttp.request("GET", url) as response:
        assert (await response.text(), response.content_type) == ("ours", "text/css")
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    async with aiohttp.request("GET", url, headers={"If-None-Match": response.headers["ETag"]}) as response:
        assert response.status == 304
    await until(lambda: str(static / "a.css") not in map(os.path.realpath, Path("/dev/fd").iterdir()))


async def test_page_template_cannot_access_secrets_or_files(pages: Pages, tmp_path: Path) -> None:
    attempts = [
        "lipsum.__globals__.os.getcwd()",
        "(lipsum|attr('__globals__')).os.getcwd()",
        "visit.site.secret",
        "visit.site['secret']",
        "[visit]|map(attribute='site.secret')|join",
        "'{0.site.secret}'.format(visit)",
        "visit.site.overlay.folders[0].joinpath('../key').read_text()",
        "visit.request.app",
        "visit.request.match_info.apps",
        "plots.math.pi",
        "wording.STATES.clear()",
    ]
    for attempt in (*attempts, "visit.site"):
        files = {"key": SECRET, f"overlay/{HOME_TEMPLATE}": f"<html>Reached {{{{ {attempt} }}}}"}
        await pages.serve(overlay=Overlay(write_files(tmp_path, files) / "overlay"))
        home = await get(pages, "/")
        assert (SECRET in home, "Reached" in home) == (False, attempt not in attempts), attempt


def test_email_template_cannot_execute_code(tmp_path: Path) -> None:
    attack = f"{{{{ lipsum['__globals__'].os.mkdir('{tmp_path}/escaped') }}}}"
    with pytest.raises(CannotServe, match="unsafe"):
        validate_overlay(write_files(tmp_path / "overlay", {PAID_EMAIL: f"Paid\n\n{attack}"}))
    assert not (tmp_path / "escaped").exists()


def test_builtin_emails_render_in_the_sandbox(tmp_path: Path) -> None:
    validate_overlay(write_files(tmp_path, {"emails/_unused.txt": ""}))


def test_catalogue_skips_fuzzy_entries_and_uses_appended_translation(tmp_path: Path) -> None:
    fuzzy = '#, fuzzy, python-format\n#| msgid "Fee"\n' + po_entry("Free", "Frais")
    obsolete = '#, fuzzy\n#~| msgid "a"\n#~ msgid "b"\n#~ msgstr "c"\n'
    overlay = Overlay(
        write_files(
            tmp_path, {FRENCH_CATALOGUE: po_entry("Cart", "") + fuzzy + obsolete + po_entry("Cart", 'Pan"\n"ier')}
        )
    )
    assert [overlay.translated("fr", message) for message in ("Cart", "Free")] == ["Panier", "Free"]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_catalogue_may_have_a_byte_order_mark_and_any_line_endings(tmp_path: Path, newline: str) -> None:
    header = "\ufeff# French\n" + po_entry("", r"Plural-Forms: nplurals=2; plural=(n > 1);\n")
    source = (header + po_entry("Cart", "Panier")).replace("\n", newline)
    overlay = Overlay(write_files(tmp_path, {FRENCH_CATALOGUE: source}))
    assert (overlay.translated("fr", "Cart"), overlay.errors) == ("Panier", [])


async def test_back_office_explains_time_zone_setting_only_for_utc(pages: Pages) -> None:
    for zone, shows_hint in (("UTC", True), ("Asia/Tokyo", False)):
        await pages.serve(zone=shop_zone(zone))
        staff = await pages.staff()
        for path in ("/staff/setup", "/staff/invoices"):
            assert ("SHOP_TIME_ZONE" in (await staff.open(path)).html) is shows_hint


async def test_broken_overlay_falls_back_to_builtin_templates(
    pages: Pages, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {
        "templates/base.html": "{{ visit.nothing }}",
        "templates/personal.html": "",
        "templates/shop/cart.html": "{% if %}",
        "emails/order-paid.html": "{{ 1 / 0 }}",
        FRENCH_CATALOGUE: po_entry("Cart", "Panier") + po_entry("Payment confirmed for order %(number)s", "%(numero)s"),
    }
    directory = write_files(tmp_path / "overlay", files)
    _, templates = configure_email({"shop_url": "", "email_directory": "", "overlay": str(directory)}, EXAMPLES)
    assert "division by zero [bad_overlay]" in capsys.readouterr().err
    await pages.serve(overlay=Overlay(directory), has_cache=True)
    with capture_logs() as logs:
        for path, status in (("/", 200), ("/cart", 200), ("/nothing", 404)):
            assert "Panier" in await get(pages, path, status)
        assert (
            templates.write("1", "order-paid", "", "fr", EXAMPLES["order-paid"]).subject
            == "Payment confirmed for order 1234"
        )
    assert {"shop/products.html", "personal.html", "order-paid.txt"} <= {line.get("template") for line in logs}


@pytest.mark.parametrize("call", ['"acount"', '"account", "too much"', '"hello"'])
async def test_failing_personal_fragment_is_omitted(pages: Pages, tmp_path: Path, call: str) -> None:
    hello = "{% macro hello(visit) %}{% if visit.user %}{{ visit.user.nothing }}{% endif %}{% endmacro %}"
    footer = "{% block footer %}{{ personal(visit, " + call + ") }}{% endblock %}"
    files = {
        "templates/personal.html": (TEMPLATES / "personal.html").read_text() + hello,
        "templates/base.html": '{% extends "original/base.html" %}' + footer,
    }
    await pages.serve(overlay=Overlay(write_files(tmp_path / "overlay", files)), has_cache=True)
    customer = await (await pages.customer()).open("/")  # consume the notice; pages with one are not cached
    with capture_logs() as logs:
        await customer.open("/")
    assert (customer.status, "Sign out" in customer.html) == (200, True)
    assert "bad_overlay" in {line.get("code") for line in logs}


async def test_empty_template_falls_back_to_builtin_page(pages: Pages, tmp_path: Path) -> None:
    check_templates(overlay := Overlay(write_files(tmp_path / "overlay", {HOME_TEMPLATE: ""})))
    await pages.serve(overlay=overlay)
    assert "All products" in await get(pages, "/")


def test_back_office_uses_only_fully_translated_languages() -> None:
    assert [Reader("de, zh", "de", shop_zone(), path=path).language for path in ("/", "/staff/orders")] == ["de", "zh"]


def test_time_zone_variable_overrides_invoice_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    assert shop_zone("Europe/Berlin").key == "Europe/Berlin"
    monkeypatch.setenv("SHOP_TIME_ZONE", "Asia/Tokyo")
    assert shop_zone("Europe/Berlin").key == "Asia/Tokyo"
    monkeypatch.setenv("SHOP_TIME_ZONE", "Tokyo")
    with pytest.raises(kvstore.StartupError, match="unknown time zone Tokyo"):
        shop_zone()
