"""A minimal browser without JavaScript, which only submits forms and fields that exist on the page."""

from __future__ import annotations

import io
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

import aiohttp
from bs4 import BeautifulSoup, Tag
from yarl import URL

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from tests.support.shop.shop import PASSWORD

ADDRESS = {"name": "Zoë O'Neil", "line1": "12 Bell Yard", "city": "London", "postal_code": "WC2A 2JR", "country": "GB"}


@lru_cache(maxsize=4)  # tests query the same page repeatedly, and use only a few visitors
def _parse_html(html: str) -> BeautifulSoup:
    return BeautifulSoup(html, "lxml")


@dataclass
class Visitor:
    """A browser session. `url`, `status`, `headers` and `html` describe the most recent response."""

    session: aiohttp.ClientSession
    url: URL
    status: int = 0
    headers: Mapping[str, str] | None = None
    html: str = ""

    @property
    def page(self) -> BeautifulSoup:
        return _parse_html(self.html)

    def text(self, selector: str = "main") -> str:
        return " ".join(" ".join(element.get_text(" ") for element in self.page.select(selector)).split())

    def forms(self) -> set[str]:
        return {str(form["id"]) for form in self.page.select("main form[id]")}

    def invalid_fields(self) -> list[str]:
        return [str(field["name"]) for field in self.page.select("[aria-invalid]")]

    async def open(self, address: str = "", **headers: str) -> Visitor:
        return await self.request("GET", self.url.join(URL(address)), headers=headers)

    async def follow_link(self, selector: str, prefix: str = "") -> Visitor:
        links = [link for link in self.page.select(selector) if link.get_text().startswith(prefix)]
        return await self.open(str(links[0]["href"]))

    async def open_rate(self, table: str, index: int) -> str:
        """Open a row of the `tax` or `shipping` table for editing, and return the id of its form."""
        await self.open("/staff/prices")
        await self.open(str(self.page.select(f"#{table}-rates li > a")[index]["href"]))
        return self.url.query["change"]

    async def request(self, method: str, url: URL, **options: object) -> Visitor:
        async with self.session.request(method, url, **options) as response:  # type: ignore[arg-type]
            self.url, self.status, self.headers = response.url, response.status, response.headers
            self.html = await response.text()
        return self

    def fields(self, form_id: str, values: Mapping[str, object] = {}) -> dict[str, str]:
        """Return the data that a browser would submit for a form. None in `values` clears a checkbox."""
        controls = self._form(form_id).select("[name]")
        assert set(values) <= {control["name"] for control in controls}, (
            f"form {form_id} is missing one of {list(values)}"
        )
        defaults = {str(control["name"]): value for control in controls if (value := _value(control)) is not None}
        return {name: str(value) for name, value in {**defaults, **values}.items() if value is not None}

    async def submit(self, form_id: str, values: Mapping[str, object] = {}, status: int = 200) -> Visitor:
        target = self.url.join(URL(str(self._form(form_id).get("action", ""))))
        origin = {"Origin": str(self.url.origin())}
        await self.request("POST", target, data=self.fields(form_id, values), headers=origin)
        assert self.status == status, self.text()
        return self

    async def wait_for_text(self, text: str, selector: str = "main") -> None:
        """Reload the page until it contains `text`."""

        async def contains_text() -> bool:
            return text in (await self.open()).text(selector)

        await until(contains_text, PATIENCE_S, f"{text!r} at {self.url}", poll_s=0.05)

    async def sign_in(self, email: str, password: str = PASSWORD) -> Visitor:
        await self.open("/sign-in")
        return await self.submit("sign-in", {"email": email, "password": password})

    async def add_to_cart(self, sku: str, quantity: int = 1) -> Visitor:
        await self.open(f"/products/{sku}")
        return await self.submit("add", {"quantity": quantity})

    async def start_checkout(self, sku: str, quantity: int = 1) -> Visitor:
        await self.add_to_cart(sku, quantity)
        return await self.open("/checkout")

    async def buy(self, lines: Mapping[str, int], card: str = "tok_ok") -> Visitor:
        for sku, quantity in lines.items():
            await self.add_to_cart(sku, quantity)
        await self.open("/checkout")
        return await self.submit("order", {**ADDRESS, "way": f"sandbox:{card}"})

    def _form(self, form_id: str) -> Tag:
        form = self.page.find("form", id=form_id)
        assert isinstance(form, Tag), f"{self.url} has no form {form_id}, only {self.forms()}: {self.text()}"
        return form


async def attach(staff: Visitor, form_id: str, content: bytes, values: Mapping[str, object] = {}) -> Visitor:
    form = aiohttp.FormData(staff.fields(form_id, values))
    form.add_field("file", io.BytesIO(content), filename="parcels")
    return await staff.request("POST", staff.url, data=form)


def _value(control: Tag) -> str | None:
    if control.name == "button":  # browsers only submit the button that was pressed
        return None
    if control.name == "textarea":
        return control.get_text()
    if control.name == "select":
        return str((control.select("option[selected]") or control.select("option"))[0]["value"])
    if control.get("type") in ("checkbox", "radio"):
        return str(control.get("value", "on")) if control.has_attr("checked") else None
    return str(control.get("value", ""))
