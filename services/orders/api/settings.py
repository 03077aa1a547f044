"""Shop settings endpoints. Only admins can make changes, and every change is audited."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, ClassVar, Final

from aiohttp import web
from msgspec import Meta, field
from msgspec.structs import asdict, astuple, replace

import kvstore
from services.contracts import credit
from services.contracts.catalogue.compliance import EuDuties
from services.contracts.catalogue.descriptions import clean_html, is_html, plain_text
from services.contracts.catalogue.obstacles import SHIPPING_OBSTACLES
from services.contracts.catalogue.products import IMAGE_BYTES_MAX
from services.contracts.decisions import Decision
from services.contracts.email_addresses import EMAIL_SCHEMA, clean_email
from services.contracts.shop import (
    NAME_CHARS_MAX,
    PAGE_NAME_PATTERN,
    PAGES_MAX,
    TEXT_CHARS_MAX,
    AlarmBody,
    AlertKind,
    BackupBody,
    Budget,
    Colour,
    MailDelivery,
    OwnerMailKind,
    OwnerMailsBody,
    SetupBody,
    ShopBody,
    ShopCache,
    TestMailBody,
    TextBody,
    TextName,
    logo_hash,
)
from services.orders.catalogue.logos import Background, adapt_logo, resize_logo
from services.orders.checkout.unpaid_budget import BUDGET_KEY, StoredBudget, budget_from_record
from services.orders.emails.template_values import TEST_EMAIL
from services.orders.open_alerts import open_alerts
from services.orders.prices.unsellable import ShopSurvey
from services.orders.providers.methods import PaymentMethods
from services.orders.records.backups import read_backup
from services.orders.records.invoices import SETTINGS_KEY, decode_settings
from services.orders.records.prices import (
    BUMP_PRICE_VERSION,
    INVOICES_ELSEWHERE_KEY,
    TABLES_KEY,
    StoredTables,
    decode_tables,
)
from services.orders.records.settings import (
    IDENTITY_KEY,
    LOGO_KEY,
    OWNER_KEY,
    TEST_EMAIL_KEY,
    TEXTS,
    TITLES,
    StoredOwner,
    StoredShop,
    StoredTestEmail,
    StoredText,
    StoredTitle,
    alert_key,
    decode_test_email,
    decode_text,
    owner_from_record,
    owner_write,
    read_shop,
    read_shop_and_revision,
    read_text,
    shop_from_record,
    texts_prefix,
)
from services.shared.api.endpoints import Access, Call, Condition, Query, delete, get, post, put
from services.shared.api.etags import check_match, check_tags, etag, etag_response
from services.shared.api.uploads import Media, Upload
from services.shared.emails.incidents import send_tracked
from services.shared.emails.mailers import Mailer, NotSent
from services.shared.emails.rendering import Templates
from services.shared.emails.smtp import SmtpMailer
from services.shared.events.records import Grant
from services.shared.http.bodies import MULTILINE, PRINTABLE, RequestBody
from services.shared.http.responses import json_response
from services.shared.language import shop_language
from services.shared.problems import Problem, unusable_value
from services.shared.store.audit_log import AuditLog, Change, diff_fields
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_ranges, revision_of

_PNG: Final = "image/png"  # some email clients cannot display WebP
_TEST_EMAIL_TIMEOUT_S: Final = 10.0  # below the storefront's 15-second timeout
_FAILURE_CHARS_MAX: Final = 600  # fits a full SMTP reply line, which has up to 512

Language = Annotated[str, Meta(pattern=r"\A[a-z]{2}\Z", description="A language code (ISO 639-1).", examples=["en"])]
PageName = Annotated[
    str,
    Meta(
        pattern=rf"\A{PAGE_NAME_PATTERN}\Z",
        description=f"The name of a page. The legal texts are {', '.join(TextName)}.",
        examples=["terms"],
    ),
]


class LogoQuery(Query, frozen=True):
    """If `background` is set, the logo is lightened or darkened as needed for contrast."""

    background: Background | None = None


class ShopInput(RequestBody, frozen=True):
    """The shop's branding. Null or omitted fields are left unchanged."""

    name: Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX, pattern=PRINTABLE, examples=["Lamps"])]
    colour: Colour | None = None
    shows_name: bool | None = None


class BudgetInput(RequestBody, frozen=True):
    """The fields of `Budget`."""

    stock_percent: Annotated[int, Meta(ge=1, le=100, examples=[25])]
    emails_per_hour: Annotated[int, Meta(ge=1, le=1_000_000_000, examples=[50])]
    orders: Annotated[int, Meta(ge=1, le=1_000_000_000)] = Budget().orders


class TextInput(RequestBody, frozen=True):
    """Plain text with line feeds, or HTML with headings, lists, tables and links. Other HTML is removed. A page needs a
    `title`, unless it is a legal text."""

    bytes_max: ClassVar[int] = 6 * TEXT_CHARS_MAX + 1000  # a JSON escape takes six bytes

    text: Annotated[str, Meta(min_length=1, max_length=TEXT_CHARS_MAX, pattern=MULTILINE)]
    title: Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX, pattern=PRINTABLE)] | None = None


class TestMailInput(RequestBody, frozen=True):
    email: Annotated[
        str, Meta(min_length=3, max_length=254, examples=["ada@example.com"], extra_json_schema=EMAIL_SCHEMA)
    ]
    language: Language = field(default_factory=shop_language)


class OwnerMailsInput(RequestBody, frozen=True):
    """The owner's notification settings. Set `email` to null to disable notifications.

    Without `language`, emails follow the shop's language, even if it changes later.
    """

    email: Annotated[str, Meta(max_length=254, examples=["owner@example.com"], extra_json_schema=EMAIL_SCHEMA)] | None
    language: Language = field(default_factory=str)
    kinds: Annotated[tuple[OwnerMailKind, ...], Meta(max_length=len(OwnerMailKind))] = tuple(OwnerMailKind)


class SetupQuery(Query, frozen=True):
    count_sold_out: Annotated[
        bool,
        Meta(
            description="If false, the response is faster, but `survey` may count sold-out variants as in stock. "
            "Its `buyable` is still 0 if none can be bought."
        ),
    ] = True


class ShopApi:
    def __init__(
        self,
        store: kvstore.Client,
        shop_cache: ShopCache,
        methods: PaymentMethods,
        sellability_check: ShopSurvey,
        mailer: Mailer | None,
        templates: Templates,
        read_eu_obligations: Callable[[], Awaitable[EuDuties | None]],
    ) -> None:
        self._read_eu_obligations = read_eu_obligations
        self._store = store
        self._shop_cache = shop_cache
        self._methods = methods
        self._sellability_check = sellability_check
        self._mailer = mailer
        self._templates = templates
        self._smtp_route = mailer.route if isinstance(mailer, SmtpMailer) else ""
        self._audit = AuditLog(store, Service.ORDERS)
        self._resize_lock = asyncio.Lock()  # resizing one image can take several hundred MB

    @get("/v1/shop", {200: ShopBody, 304: None}, reads_token=False)
    async def read_shop(self, call: Call) -> web.Response:
        """Read the shop's name and logo hash"""
        shop, revisions = await read_shop_and_revision(self._store)
        return etag_response(call.request, encode(shop), *revisions)

    @put("/v1/shop", {200: ShopBody}, access=Access.ADMIN, condition=Condition.OPTIONAL)
    async def put_shop(self, call: Call, body: ShopInput) -> web.Response:
        """Set the shop's name and colour

        The change reaches all pages and emails within about ten seconds.
        """
        fields = {name: value for name, value in asdict(body).items() if value is not None}
        return await self._change_shop(call, [], **fields)

    @get("/v1/shop/logo", {200: Media(_PNG)}, reads_token=False, problems=("not_found",))
    async def read_logo(self, call: Call, query: LogoQuery) -> web.Response:
        """Read the shop's logo"""
        record = await self._store.get(LOGO_KEY)
        if record is None:
            raise Problem("not_found", "The shop has no logo")
        file = await asyncio.to_thread(adapt_logo, query.background, record.value) if query.background else record.value
        return web.Response(body=file, content_type=_PNG, headers={"ETag": f'"{logo_hash(record.value)}"'})

    @put(
        "/v1/shop/logo",
        {200: ShopBody},
        access=Access.ADMIN,
        upload=Upload(("image/jpeg", _PNG, "image/webp"), IMAGE_BYTES_MAX),
        problems=("invalid_picture",),
    )
    async def put_logo(self, call: Call, body: bytes) -> web.Response:
        """Set the shop's logo

        The body is a JPEG, PNG or WebP file. It is stripped of metadata, and scaled down to fit 480 × 120 pixels.
        Transparency is preserved.
        """
        async with self._resize_lock:
            file = await asyncio.to_thread(resize_logo, body)
        return await self._change_shop(call, [kvstore.Put(LOGO_KEY, file)], logo=logo_hash(file))

    @delete("/v1/shop/logo", {200: ShopBody}, access=Access.ADMIN, condition=Condition.OPTIONAL)
    async def delete_logo(self, call: Call) -> web.Response:
        """Remove the shop's logo

        `If-Match` takes the shop's ETag.
        """
        return await self._change_shop(call, [kvstore.Delete(LOGO_KEY)], logo="")

    @get("/v1/shop/texts/{name}/{language}", {200: TextBody}, reads_token=False, allows_stale=True)
    async def read_text(self, call: Call, name: PageName, language: Language) -> web.Response:
        """Read a legal text or another page

        If the page is not available in this language, it is returned in another, with the ETag "0".
        """
        result = await read_text(self._store, name, language)
        if result is None:
            raise Problem("not_found", "The shop has not published this text")
        return json_response(encode(result[0]), headers={"ETag": etag(result[1])})

    @put(
        "/v1/shop/texts/{name}/{language}",
        {200: TextBody},
        access=Access.ADMIN,
        condition=Condition.OPTIONAL,
        problems=("too_many_pages", "unusable_value"),
    )
    async def put_text(self, call: Call, name: PageName, language: Language, body: TextInput) -> web.Response:
        """Publish a legal text or another page in one language

        The previous version is not kept.
        """
        is_legal = name in tuple(TextName)
        has_markup = is_html(body.text)
        if not (is_legal or body.title):
            raise unusable_value("/title", "required", "A page needs a title")
        text = _sanitise(body.text) if has_markup else body.text
        new = StoredText(text, "" if is_legal else body.title or "", has_markup)
        revision = await self._change_text(call, name, language, new)
        return json_response(encode(TextBody(language, *astuple(new))), headers={"ETag": etag(revision)})

    @delete("/v1/shop/texts/{name}/{language}", {204: None}, access=Access.ADMIN, condition=Condition.OPTIONAL)
    async def delete_text(self, call: Call, name: PageName, language: Language) -> web.Response:
        """Remove a legal text or another page in one language"""
        await self._change_text(call, name, language, None)
        return web.Response(status=204)

    @post("/v1/shop/test-mail", {200: TestMailBody}, access=Access.ADMIN)
    async def send_test_mail(self, call: Call, body: TestMailInput) -> web.Response:
        """Send a test email

        The request waits up to ten seconds for the mail server to accept or reject the email. Failures are not retried.
        """
        recipient = clean_email(body.email)
        # Write the audit entry first, because that fails if the caller is no longer an admin.
        await self._audit.update(call.staff, TEST_EMAIL_KEY, lambda _: (Change(target="shop/test-mail"), []))
        failure = (await self._send_test_email(recipient, body.language))[:_FAILURE_CHARS_MAX]
        result = StoredTestEmail(self._smtp_route, now_ms(), failure)
        await self._store.put(TEST_EMAIL_KEY, encode(result))
        return json_response(encode(_test_email_body(result)))

    @get("/v1/shop/owner-mails", {200: OwnerMailsBody}, access=Access.ADMIN)
    async def read_owner_mails(self, call: Call) -> web.Response:
        """Read the owner's notification settings"""
        await self._audit.record_view(call.staff)
        record = await self._store.get(OWNER_KEY)
        owner = await owner_from_record(self._store, record)
        return json_response(encode(owner.body()), headers={"ETag": etag(revision_of(record))})

    @put(
        "/v1/shop/owner-mails",
        {200: OwnerMailsBody},
        access=Access.ADMIN,
        grants_access=True,
        condition=Condition.OPTIONAL,
    )
    async def put_owner_mails(self, call: Call, body: OwnerMailsInput) -> web.Response:
        """Update the owner's notification settings

        The audit log records `kinds`, but not the address. The address is removed if you lose the admin role.
        """
        email = "" if body.email is None else clean_email(body.email)
        new = StoredOwner(email, body.language, body.kinds, Grant(call.staff.user_id, now_ms()))
        change = Change(target="shop/owner-mails", after={"kinds": " ".join(new.kinds if new.email else ())})
        write = await owner_write(self._store, new)

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            return change, [write, kvstore.Delete(alert_key(AlertKind.OWNER_EMAIL_REMOVED))]  # even without an address

        await self._audit.update(call.staff, OWNER_KEY, plan)
        return json_response(encode(new.body()))

    @get("/v1/shop/unpaid-budget", {200: Budget}, access=Access.STAFF)
    async def read_budget(self, call: Call) -> web.Response:
        """Read the budget for unpaid orders"""
        record = await self._store.get(BUDGET_KEY)
        return json_response(encode(budget_from_record(record)), headers={"ETag": etag(revision_of(record))})

    @put("/v1/shop/unpaid-budget", {200: Budget}, access=Access.ADMIN, condition=Condition.OPTIONAL)
    async def put_budget(self, call: Call, body: BudgetInput) -> web.Response:
        """Set the budget for unpaid orders

        Existing reservations remain.
        """
        new = Budget(**asdict(body))

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            before, after = diff_fields(budget_from_record(old), new, Budget.__struct_fields__)
            write = kvstore.Put(BUDGET_KEY, encode(StoredBudget(**asdict(new))))
            return Change(target="shop/unpaid-budget", before=before, after=after), [write]

        await self._audit.update(call.staff, BUDGET_KEY, plan)
        return json_response(encode(new))

    @put("/v1/shop/invoices-elsewhere", {204: None}, access=Access.ADMIN)
    async def put_invoices_elsewhere(self, call: Call) -> web.Response:
        """Declare that you issue invoices elsewhere

        The shop then sells without the seller's details. These orders get no invoice, and are not in the accounting
        export. `PUT /v1/invoicing` takes precedence.
        """
        change = Change(target="shop/invoices-elsewhere")
        writes: list[kvstore.Operation] = [kvstore.Put(INVOICES_ELSEWHERE_KEY, b""), BUMP_PRICE_VERSION]
        await self._audit.update(call.staff, INVOICES_ELSEWHERE_KEY, lambda _: (change, writes))
        return web.Response(status=204)

    @get("/v1/shop/setup", {200: SetupBody}, access=Access.STAFF)
    async def read_setup(self, call: Call, query: SetupQuery) -> web.Response:
        """Read the setup checklist

        The payment and email entries reflect the configuration of the process that serves the request.
        """
        (identity, tables_record, invoicing, test_record), (texts,), (survey, decisions) = await asyncio.gather(
            self._store.get_many((IDENTITY_KEY, TABLES_KEY, SETTINGS_KEY, TEST_EMAIL_KEY)),
            read_ranges(self._store, [kvstore.Range(TEXTS, kvstore.prefix_end(TEXTS), keys_only=True)]),
            self._sellability_check.read(self._can_pay, count_sold_out=query.count_sold_out),
        )
        tables = decode_tables(tables_record.value) if tables_record else StoredTables()
        invoices = decode_settings(invoicing.value) if invoicing else None
        last_test = decode_test_email(test_record.value) if test_record else None
        providers = self._methods.providers
        # Up to 3.6.0, the seller's reason for an exemption was the only way to choose no tax.
        is_exempt = not decisions.are_required and bool(invoices and invoices.seller.exemption)
        body = SetupBody(
            has_name=bool(shop_from_record(identity).name),
            has_shipping=bool(tables.shipping_rates) and not survey.has(SHIPPING_OBSTACLES),
            has_delivery_times=bool(tables.shipping_rates) and all(row.days_max for row in tables.shipping_rates),
            has_tax=is_exempt if Decision.TAX in decisions.undecided else not decisions.missing_tax_rates,
            writes_invoices=invoices is not None and invoices.is_on,
            providers=tuple(providers),
            test_providers=tuple(name for name, provider in providers.items() if provider.method.is_test),
            mail=MailDelivery.SMTP if self._smtp_route else MailDelivery.FILES if self._mailer else MailDelivery.OFF,
            test_mail=_test_email_body(last_test) if last_test and last_test.route == self._smtp_route else None,
            has_owner_email=await self._store.get(OWNER_KEY) is not None,
            shop_url=self._templates.shop_url,
            texts=tuple(
                name for name in TextName if any(record.key.startswith(texts_prefix(name)) for record in texts)
            ),
            survey=survey,
            eu=await self._read_eu_obligations(),
            decisions=decisions,
        )
        return json_response(encode(body))

    def _can_pay(self, amount: int, currency: str) -> bool:
        """Return whether a customer without store credit can pay an amount."""
        return any(method.provider != credit.PROVIDER for method in self._methods.offered(amount, currency))

    @get("/v1/shop/alarms", {200: list[AlarmBody]}, access=Access.STAFF)
    async def list_alarms(self, call: Call) -> web.Response:
        """List open alerts

        An alert about work for staff is listed until that work is done, and any other for up to three days.
        """
        alerts = await open_alerts(self._store)
        return json_response(encode([AlarmBody(kind, timestamp(at_ms)) for kind, at_ms in alerts.items()]))

    @get("/v1/shop/backup", {200: BackupBody}, access=Access.STAFF)
    async def get_backup(self, call: Call) -> web.Response:
        """Read the age and status of the backups"""
        return json_response(encode((await read_backup(self._store))[0]))

    async def _send_test_email(self, recipient: str, language: str) -> str:
        """Send the test email. Return an error message, or an empty string on success."""
        if self._mailer is None:
            return "the order service has no MAIL_URL"
        values = (await self._shop_cache.get()).email_context(self._templates.shop_url)
        try:
            message = self._templates.write(f"test/{secrets.token_hex(8)}", TEST_EMAIL, recipient, language, values)
            async with asyncio.timeout(_TEST_EMAIL_TIMEOUT_S):
                await send_tracked(self._store, self._mailer, message)
        except TimeoutError:
            return f"the mail server did not respond within {_TEST_EMAIL_TIMEOUT_S:g} seconds"
        except NotSent as error:
            # Only the reply names the cause: Postfix, for example, rejects a sender in its response to the recipient.
            return f"the mail server replied: {error.reply}" if error.reply else str(error)
        except OSError as error:
            return str(error) or type(error).__name__
        return ""

    async def _change_shop(self, call: Call, writes: list[kvstore.Operation], **fields: Any) -> web.Response:
        _, (_, *other_revisions) = await read_shop_and_revision(self._store)

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_tags(call.request, [etag(revision_of(old), *other_revisions)])
            new = replace(shop_from_record(old), **fields)
            before, after = diff_fields(shop_from_record(old), new, fields)
            put_identity = kvstore.Put(IDENTITY_KEY, encode(StoredShop(**asdict(new))))
            return Change(target="shop/identity", before=before, after=after), [put_identity, *writes]

        _, revision = await self._audit.update(call.staff, IDENTITY_KEY, plan)
        shop = await read_shop(self._store)
        self._shop_cache.set(shop)
        return json_response(encode(shop), headers={"ETag": etag(revision, *other_revisions)})

    async def _change_text(self, call: Call, name: str, language: str, new: StoredText | None) -> int:
        key = texts_prefix(name) + language.encode()
        title_key = TITLES + f"{name}/{language}".encode()
        title_write: kvstore.Operation = kvstore.Delete(title_key)
        if new is not None and new.title:
            title_write = kvstore.Put(title_key, encode(StoredTitle(name, language, new.title)))
        is_full = (await self._store.range(prefix=TITLES, count_only=True)).count >= PAGES_MAX

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            if is_full and old is None and isinstance(title_write, kvstore.Put):
                raise Problem("too_many_pages", f"The limit is {PAGES_MAX} pages, including translations: remove one")
            before, after = diff_fields(old and decode_text(old.value), new, ("text", "title"))
            change = Change(target=f"shop/texts/{name}/{language}", before=before, after=after)
            return change, [kvstore.Delete(key) if new is None else kvstore.Put(key, encode(new)), title_write]

        return (await self._audit.update(call.staff, key, plan))[1]


def _sanitise(text: str) -> str:
    """Sanitise a page's HTML. Raises `Problem` if the result exceeds a limit.

    The output is validated too, because balancing tags can make it longer, and both the storefront and the editor run
    it through the same checks again.
    """
    sanitised_html = clean_html(text, "/text")
    if len(sanitised_html) > TEXT_CHARS_MAX or not plain_text(clean_html(sanitised_html, "/text")):
        raise unusable_value("/text", "invalid_value", f"The sanitised text must have 1 to {TEXT_CHARS_MAX} characters")
    return sanitised_html


def _test_email_body(stored: StoredTestEmail) -> TestMailBody:
    return TestMailBody(timestamp(stored.sent_ms), stored.failure)
