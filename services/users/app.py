"""The user service's HTTP application. All endpoints are documented at `/docs`.

Registration reveals that an email is taken (409), because it sends no email and has no other way to say so. Sign-in and
password reset never reveal whether an account exists.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from aiohttp import web

import kvstore
from services.contracts.events import USER_TYPES
from services.shared.api.alarms_api import AlarmEndpoints
from services.shared.api.audit_api import AuditEndpoints
from services.shared.api.endpoints import Api
from services.shared.api.upgrade_api import UpgradeEndpoints
from services.shared.customer_keys import check_keys_on_startup
from services.shared.events.api import add_event_endpoints
from services.shared.http.admission import GATE, Gate
from services.shared.http.cors import allow_origins
from services.shared.http.limits import Limit
from services.shared.http.streams import Streams
from services.shared.incidents.certificates import CERTIFICATES, OwnCertificates
from services.shared.incidents.metrics import IncidentGauge
from services.shared.incidents.tracker import incident_tracker
from services.shared.serving.app import METRICS, create_api_app
from services.shared.serving.background import background_task, migration_context
from services.shared.serving.uptime import add_uptime_route, find_outage
from services.shared.store.alarms import watch_alarms
from services.shared.store.idempotency import Idempotency
from services.shared.store.owners import Service
from services.shared.telemetry.logs import AccessLog
from services.shared.work.api import WorkEndpoints
from services.users.api.accounts import AccountApi, MyAccountApi
from services.users.api.admin import AdminApi
from services.users.api.admission import SLOTS, UserAdmission
from services.users.api.credit import CreditApi
from services.users.api.sessions import RecoveryApi, SecondFactorApi, SessionsApi
from services.users.authentication.passwords import Passwords
from services.users.migrations import MIGRATIONS
from services.users.orders_service import IncidentRelay, store_alarm_event
from services.users.service import Settings, UserService


def create_app(
    store: kvstore.Client,
    access_log: AccessLog | None = None,
    limit: Limit | None = None,
    settings: Settings | None = None,
) -> web.Application:
    settings = settings or Settings()
    passwords = Passwords()
    service = UserService(store, passwords, settings)
    api = Api(
        "User service",
        "Accounts, sessions and roles.",
        service.tokens,
        Idempotency(store, Service.USERS),
        limit,
        settings.allowance,
        admission=UserAdmission(),
    )
    api.add(AccountApi(service), tag="Accounts")
    api.add(SessionsApi(service), tag="Sessions")
    api.add(MyAccountApi(service), tag="Your account")
    api.add(SecondFactorApi(service), tag="Second factor")
    api.add(RecoveryApi(service), tag="Recovery by email")
    api.add(credit := CreditApi(service, settings.credit_secrets), tag="Store credit")
    api.add(AdminApi(service, settings.orders_secrets), tag="Administration")
    api.add(AuditEndpoints(store, Service.USERS, service.audit), tag="Administration")
    api.add(WorkEndpoints(store, Service.USERS), tag="Administration")
    api.add(AlarmEndpoints(store, Service.USERS), tag="Administration")
    api.add(UpgradeEndpoints(store, MIGRATIONS), tag="Administration")
    add_event_endpoints(api, store, service.delivery, USER_TYPES, service.tokens, Streams())
    app = create_api_app(store, api, access_log, settings.orders_url)
    add_uptime_route(app, partial(find_outage, store, Service.USERS))
    app[CERTIFICATES] = OwnCertificates(store, "users")
    app[GATE] = Gate(SLOTS, app[METRICS].registry)
    allow_origins(app, settings.cors_origins)
    app[METRICS].registry.register(credit.rejections)

    async def passwords_context(_: web.Application) -> AsyncIterator[None]:
        await passwords.start()
        yield
        passwords.close()

    app.cleanup_ctx.append(partial(check_keys_on_startup, store, Service.USERS))
    app.cleanup_ctx.append(partial(migration_context, store, MIGRATIONS))
    if service.erased_list is not None:
        # Starts immediately, because after a restore it unlocks the customer keys that migrations may need.
        app.cleanup_ctx.append(background_task(service.erased_list.run, start_immediately=True))
    app.cleanup_ctx.append(passwords_context)
    checks = (
        app[CERTIFICATES].check,
        service.delivery.check_given_up,
        IncidentRelay(store).publish,
        partial(IncidentGauge(app[METRICS].registry).update, store, Service.USERS),
    )
    app.cleanup_ctx.append(background_task(partial(incident_tracker(store).run, store, Service.USERS, *checks)))
    app.cleanup_ctx.append(background_task(partial(watch_alarms, store, Service.USERS, store_alarm_event)))
    app.cleanup_ctx.append(background_task(service.directory.run))
    app.cleanup_ctx.append(background_task(service.worker.keep_running, drains_with=app))
    app.cleanup_ctx.append(background_task(partial(service.delivery.run, app[METRICS].registry), drains_with=app))
    return app
