"""The order service's HTTP application. All endpoints are documented at `/docs`.

An unknown product results in 404 if it appears in the path, and in 422 with a pointer to the line if it appears in the
body of an order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from aiohttp import web
from msgspec import Struct

import kvstore
from services.contracts.events import ORDER_TYPES
from services.contracts.shop import ShopCache
from services.orders.api.admission import SLOTS, OrderAdmission
from services.orders.api.api_keys import ApiKeyEndpoints
from services.orders.api.carts import CartApi
from services.orders.api.compliance import ComplianceApi
from services.orders.api.event_stream import EventFeed
from services.orders.api.fulfilment import FulfilmentEndpoints
from services.orders.api.home import HomeApi
from services.orders.api.import_export import ImportExportApi
from services.orders.api.invoices import InvoiceApi
from services.orders.api.limited_releases import LimitedReleaseApi
from services.orders.api.lost_period import LostPeriodEndpoints
from services.orders.api.orders import OrderEndpoints
from services.orders.api.payments import PaymentEndpoints, WebhookEndpoints
from services.orders.api.prices_and_coupons import PriceApi
from services.orders.api.products import CategoryApi, ProductApi, SearchApi, SkuApi
from services.orders.api.queue import StoredQueue
from services.orders.api.restore import RestoreEndpoints
from services.orders.api.rollback import RollbackEndpoints
from services.orders.api.settings import ShopApi
from services.orders.api.staff import BackOfficeEndpoints, NoteEndpoints
from services.orders.api.stock import StockApi
from services.orders.api.withdrawals import WithdrawalEndpoints
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.images import Images
from services.orders.catalogue.limits import Limits
from services.orders.catalogue.search.search import ProductSearch
from services.orders.catalogue.stock_counts import StockCounts
from services.orders.checkout.availability import watch_availability
from services.orders.checkout.cart_bodies import Quotes
from services.orders.checkout.carts import Carts
from services.orders.checkout.placement import OrderPlacement
from services.orders.emails.follower import NotificationFollower
from services.orders.emails.sending import OrderEmails
from services.orders.fulfilment.restore_confirmation import finish_confirmations
from services.orders.invoices.issuing import check_invoice_dates
from services.orders.limited_releases.eligibility import LimitedReleases
from services.orders.limited_releases.waitlists import Waitlists
from services.orders.lost_period.contacts import watch_lost_contacts
from services.orders.migrations import MIGRATIONS
from services.orders.order.contacts import verify_guest
from services.orders.order.order_store import OrderStore
from services.orders.payments.declines import CardLimit
from services.orders.payments.long_polling import PaymentResults
from services.orders.prices.pricing import Pricing
from services.orders.prices.unsellable import ShopSurvey
from services.orders.privacy.erasure_reports import ErasureReports
from services.orders.privacy.export import ExportEndpoints
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.methods import PaymentMethods
from services.orders.records.alerts import put_store_alarm
from services.orders.records.backups import watch_backups
from services.orders.records.public_events import EVENT_LOG
from services.orders.records.restores import read_restore, watch_for_restores
from services.orders.records.settings import read_shop
from services.orders.records.texts import decrypt_strings
from services.orders.schedules import watch_schedules
from services.orders.staff.api_keys import ApiKeys
from services.orders.staff.index import OrderIndex
from services.orders.staff.notes import OrderNotes
from services.orders.staff.search import OrderSearch
from services.orders.user_events import UserEventEndpoints
from services.orders.worker_watchdog import WorkerWatchdog
from services.shared.api.alarms_api import AlarmEndpoints
from services.shared.api.audit_api import AuditEndpoints
from services.shared.api.endpoints import Api
from services.shared.api.upgrade_api import UpgradeEndpoints
from services.shared.auth.public_keys import FetchedKeys
from services.shared.auth.tokens import Tokens
from services.shared.customer_keys import check_keys_on_startup, keep_unlocked
from services.shared.emails.mailers import Mailer
from services.shared.emails.rendering import Templates
from services.shared.events.api import add_event_endpoints
from services.shared.events.delivery import Delivery
from services.shared.events.sending import Networks
from services.shared.http.admission import GATE, Gate
from services.shared.http.cors import allow_origins
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Allowance, Limit
from services.shared.http.streams import Streams
from services.shared.incidents.certificates import CERTIFICATES, OwnCertificates
from services.shared.incidents.metrics import IncidentGauge
from services.shared.incidents.tracker import incident_tracker
from services.shared.queue.member import QUEUE, QueueMember
from services.shared.serving.app import METRICS, create_api_app
from services.shared.serving.background import background_task, migration_context
from services.shared.serving.uptime import add_uptime_route, find_outage
from services.shared.store.alarms import watch_alarms
from services.shared.store.audit_log import AuditLog
from services.shared.store.idempotency import Idempotency
from services.shared.store.owners import Service
from services.shared.telemetry.logs import AccessLog
from services.shared.work.api import WorkEndpoints

PAYMENT_WINDOW_S: Final = 30 * 60.0  # long enough to find a card and confirm the payment with the bank


class Settings(Struct, frozen=True, kw_only=True):
    """Deployment settings.

    - `users_url`: if empty, tokens are verified only with the public keys already in the store.
    - `users_secrets`: returns the secrets that sign the user service's events.
    - `providers`: factories, each called once per process with its HTTP client.
    - `allowance`: the storage quota per customer, or None for no limit.
    - `webhook_networks`: the only internal networks that event subscriptions may target.
    - `declined_cards`: the maximum number of declines per customer per hour, or 0 for no limit.
    - `language`: the language of the catalogue.
    - `is_public`: customers on other machines may reach the shop.
    """

    users_url: str = ""
    users_secrets: Callable[[], Sequence[str]] = tuple
    providers: Sequence[ProviderFactory] = ()
    return_origins: Sequence[str] = ()  # allowed origins for `return_url`, in addition to the storefront
    cors_origins: Sequence[str] = ()  # also allowed for `return_url`
    pay_within_s: float = PAYMENT_WINDOW_S
    limits: Limits = Limits()
    mailer: Mailer | None = None  # if None, no emails are sent for new orders
    templates: Templates = Templates()
    allowance: Allowance | None = None
    webhook_networks: Networks = ()
    declined_cards: int = 0
    language: str = "en"
    is_public: bool = False


def create_app(
    store: kvstore.Client,
    access_log: AccessLog | None = None,
    limit: Limit | None = None,
    settings: Settings | None = None,
) -> web.Application:
    settings = settings or Settings()
    catalogue = Catalogue(store)
    carts = Carts(store)
    orders = OrderStore(store)
    storefronts = (settings.templates.shop_url, *settings.return_origins, *settings.cors_origins)
    methods = PaymentMethods(settings.providers, storefronts)
    pricing = Pricing(store, is_public=settings.is_public)
    pay_within_ms = int(settings.pay_within_s * 1000)
    has_emails = settings.mailer is not None
    waitlists = Waitlists(store)
    limited_releases = LimitedReleases(store, waitlists, has_emails=has_emails)
    placement = OrderPlacement(
        store, catalogue, pricing, pay_within_ms, settings.limits, methods, limited_releases, has_emails=has_emails
    )
    keys = FetchedKeys(store, settings.users_url)
    tokens = Tokens(keys)
    api_keys = ApiKeys(store, tokens.ended)
    decrypt = partial(decrypt_strings, store)
    stored_queue = StoredQueue(store, catalogue, waitlists)
    admission = OrderAdmission(stored_queue, waitlists)
    api = Api(
        "Order service",
        "Products, stock, carts, orders, payments, shipments and returns.",
        tokens,
        Idempotency(store, Service.ORDERS),
        limit,
        settings.allowance,
        partial(verify_guest, store, orders.apply),
        decrypt,
        api_keys.verify,
        admission,
    )
    cards = CardLimit(store, settings.declined_cards)
    images = Images(store, catalogue)
    streams = Streams()
    results = PaymentResults(store, cards)
    follower = NotificationFollower(store, has_mailer=has_emails)
    delivery = Delivery(
        store, EVENT_LOG, (), settings.webhook_networks, before_sweep=follower.catch_up, decrypt_strings=decrypt
    )
    search = ProductSearch(store, catalogue.categories, settings.language)
    audit = AuditLog(store, Service.ORDERS)
    index = OrderIndex(store)
    feed = EventFeed(store, tokens, streams)
    order_search = OrderSearch(store, audit, index)
    reports = ErasureReports(store, settings.users_url, settings.users_secrets)
    api.add(OrderEndpoints(store, placement, orders, feed, results, methods, order_search, reports), tag="Orders")
    api.add(stored_queue, tag="Orders")
    api.add(ExportEndpoints(store, orders), tag="Orders")
    api.add(PaymentEndpoints(store, orders, results, methods, pay_within_ms), tag="Payments and refunds")
    api.add(SearchApi(search), tag="Products")
    api.add(SkuApi(catalogue), tag="Products")
    api.add(ProductApi(store, catalogue, images), tag="Products")
    api.add(CategoryApi(catalogue.categories), tag="Products")
    api.add(CartApi(store, carts, catalogue, Quotes(store, pricing, settings.limits)), tag="Carts")
    api.add(LimitedReleaseApi(catalogue, limited_releases, pay_within_ms), tag="Carts")
    api.add(FulfilmentEndpoints(store, orders, methods), tag="Shipments and returns")
    api.add(InvoiceApi(store, orders), tag="Invoices")
    shop_cache = ShopCache(partial(read_shop, store))
    survey = ShopSurvey(store, pricing, search.boundary_items, has_order_units=settings.limits.order_units is not None)
    api.add(WithdrawalEndpoints(store, orders, shop_cache), tag="Shipments and returns")
    compliance = ComplianceApi(store, catalogue, search)
    shop = ShopApi(store, shop_cache, methods, survey, settings.mailer, settings.templates, compliance.read_status)
    api.add(StockApi(catalogue, StockCounts(store)), tag="Stock")
    api.add(ImportExportApi(store, is_public=settings.is_public), tag="Import and export")
    api.add(PriceApi(store, pricing, methods), tag="Tax, shipping and coupons")
    api.add(shop, tag="The shop")
    api.add(HomeApi(store, search, images), tag="The shop")
    api.add(compliance, tag="EU consumer law")
    api.add(WebhookEndpoints(store, methods), tag="Webhooks")
    api.add(UserEventEndpoints(store, tokens.ended, settings.users_secrets), tag="Webhooks")
    api.add(BackOfficeEndpoints(store, orders, order_search, audit), tag="Work of staff")
    api.add(RestoreEndpoints(store), tag="Work of staff")
    api.add(LostPeriodEndpoints(store), tag="Work of staff")
    api.add(RollbackEndpoints(store), tag="Work of staff")
    api.add(NoteEndpoints(OrderNotes(store)), tag="Work of staff")
    api.add(AuditEndpoints(store, Service.ORDERS, audit), tag="Work of staff")
    api.add(WorkEndpoints(store, Service.ORDERS), tag="Work of staff")
    api.add(AlarmEndpoints(store, Service.ORDERS), tag="Work of staff")
    api.add(UpgradeEndpoints(store, MIGRATIONS), tag="Work of staff")
    api.add(ApiKeyEndpoints(api_keys), tag="API keys")
    add_event_endpoints(api, store, delivery, ORDER_TYPES, tokens, streams)
    app = create_api_app(store, api, access_log, settings.users_url)
    add_uptime_route(app, partial(find_outage, store, Service.ORDERS))
    allow_origins(app, settings.cors_origins)
    app[CERTIFICATES] = OwnCertificates(store, "orders")
    app[GATE] = Gate(SLOTS, app[METRICS].registry)
    app[QUEUE] = QueueMember(app[GATE], admission.exchange)
    app[STATE].warmed_up = search.ready
    app.cleanup_ctx.append(partial(check_keys_on_startup, store, Service.ORDERS))
    app.cleanup_ctx.append(partial(migration_context, store, MIGRATIONS))
    app.cleanup_ctx.append(background_task(partial(watch_for_restores, store)))
    app.cleanup_ctx.append(background_task(partial(watch_lost_contacts, store)))
    app.cleanup_ctx.append(background_task(partial(watch_schedules, store)))
    app.cleanup_ctx.append(background_task(partial(finish_confirmations, store)))
    app.cleanup_ctx.append(background_task(partial(watch_backups, store)))
    app.cleanup_ctx.append(background_task(partial(watch_availability, store)))
    checks = (
        app[CERTIFICATES].check,
        delivery.check_given_up,
        WorkerWatchdog(store).check,
        partial(check_invoice_dates, store),
        partial(IncidentGauge(app[METRICS].registry).update, store, Service.ORDERS),
    )
    app.cleanup_ctx.append(background_task(partial(incident_tracker(store).run, store, Service.ORDERS, *checks)))
    app.cleanup_ctx.append(background_task(partial(watch_alarms, store, Service.ORDERS, put_store_alarm)))
    app.cleanup_ctx.append(background_task(partial(keep_unlocked, store, Service.ORDERS, read_restore)))
    app.cleanup_ctx.append(background_task(keys.run))
    app.cleanup_ctx.append(background_task(reports.run))
    app.cleanup_ctx.append(background_task(index.run_cache_refresh))
    app.cleanup_ctx.append(background_task(search.run))
    app.cleanup_ctx.append(background_task(app[QUEUE].run))
    app.cleanup_ctx.append(background_task(waitlists.run))
    app.cleanup_ctx.append(methods.running)
    app.cleanup_ctx.append(background_task(partial(delivery.run, app[METRICS].registry), drains_with=app))
    if settings.mailer is not None:
        emails = OrderEmails(store, settings.mailer, settings.templates, shop_cache)
        app.cleanup_ctx.append(background_task(emails.worker.keep_running, drains_with=app))
        app.cleanup_ctx.append(background_task(follower.run))
    app.on_shutdown.append(results.close)
    app.on_cleanup.append(cards.close)  # after the draining, because a request would restart its watch
    return app
