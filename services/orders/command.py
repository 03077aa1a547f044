"""`python -m services.orders`: runs the order service, or one of its workers."""

from __future__ import annotations

from functools import partial
from ipaddress import IPv4Network, IPv6Network
from typing import Any

import click
import uvloop

from services.orders.catalogue.limits import DEFAULT_ORDER_UNITS, Limits
from services.orders.exposure import has_public_url
from services.orders.payments.declines import DECLINED_CARDS
from services.shared.command_line import (
    INSECURE_HELP,
    F,
    ServiceCommand,
    allowance_option,
    cors_option,
    create_allowance,
    endpoints_option,
    metrics_options,
    serve,
    serving_options,
    subscription_options,
    webhook_network_option,
)
from services.shared.emails.options import configure_email, email_options
from services.shared.language import check_language, check_shop_language
from services.shared.local_shop import ORDERS_PORT, USERS_URL
from services.shared.options import print_result
from services.shared.serving.serve import check_service_url, is_loopback
from services.shared.time_zone import shop_zone


def provider_options(command: F) -> F:
    return click.option(
        "--provider",
        "providers",
        envvar="PAYMENT_PROVIDERS",
        multiple=True,
        help="A built-in payment provider (see `kvstore docs shop/payments`), or module:function for a custom one. May "
        "be repeated. The service and its workers must use the same providers. Default: bank_transfer, if "
        "BANK_TRANSFER_INSTRUCTIONS is set.",
    )(command)


@click.group(cls=ServiceCommand, invoke_without_command=True)
@endpoints_option("orders")
@serving_options(ORDERS_PORT)
@allowance_option(4096)
@webhook_network_option
@cors_option
@email_options("")
@click.option(
    "--users-url", default=USERS_URL, show_default=True,
    help="URL of the user service, which publishes the keys for verifying tokens.",
)  # fmt: skip
@click.option(
    "--language", envvar="SHOP_LANGUAGE", default="en", show_default=True,
    help="The search language, such as de or zh. Set SHOP_LANGUAGE instead to apply it to emails too.",
)  # fmt: skip
@provider_options
@click.option(
    "--return-origin", "return_origins", envvar="RETURN_ORIGINS", multiple=True,
    help="An origin, such as https://app.example, that customers may return to after paying. --shop-url and "
    "--cors-origin are always allowed. May be repeated.",
)  # fmt: skip
@click.option(
    "--pay-within-minutes",
    type=click.FloatRange(0.01, 7 * 24 * 60),
    default=30.0,
    show_default=True,
    help="Time allowed for payment, after which the order expires and its stock is released.",
)
@click.option(
    "--order-units",
    envvar="ORDER_UNITS",
    type=click.IntRange(1),
    help=f"The maximum quantity of one product in an order. Default: {DEFAULT_ORDER_UNITS} for a public shop that was "
    "created by 4.0.0 or later, and otherwise no limit.",
)
@click.option(
    "--declined-cards", type=click.IntRange(0), default=DECLINED_CARDS, show_default=True,
    help="The maximum number of declined cards per customer per hour, or 0 for no limit. The limit per IP address "
    "is five times as high.",
)  # fmt: skip
def main(
    users_url: str,
    language: str,
    providers: tuple[str, ...],
    return_origins: tuple[str, ...],
    pay_within_minutes: float,
    order_units: int | None,
    declined_cards: int,
    customer_kib_per_day: int,
    cors_origins: tuple[str, ...],
    webhook_networks: tuple[IPv4Network | IPv6Network, ...],
    **options: Any,
) -> None:
    """Run the order service.

    It serves products, stock, carts, orders, payments, shipments and returns. It needs a store, a `worker`, and a
    payment provider. It accepts the user service's tokens, and keeps working while that service is unavailable. Its
    API is described at /docs.

    \b
    Variables:
      KVSTORE_URL                  this service's store
      KVSTORE_CLUSTER_FILE         a file that records the store's cluster id
      MAIL_URL                     the SMTP server and the sender: see `kvstore docs shop/emails`
      ORDERS_MASTER_KEY            protects personal data. Default: a new file in data/secrets
      ORDERS_KEY_SERVICE           module:function of a key management service to use instead
      USERS_EVENTS_SECRET          verifies the user service's events. Default: a file in data/secrets
      SHOP_TIME_ZONE               such as Europe/Berlin, the same for all processes. Default: UTC
      PAYMENT_PROVIDERS            space-separated alternative to --provider
      BANK_TRANSFER_INSTRUCTIONS   your bank account, as shown to customers
      BANK_TRANSFER_IMAGE          as for the storefront. If set, emails link to the QR code
    """
    from services.orders.app import Settings, create_app
    from services.orders.emails.template_values import EXAMPLES
    from services.orders.providers.loading import default_providers, load_providers
    from services.shared.events.signatures import users_secrets

    if users_url:
        check_service_url("--users-url", users_url, options["insecure"])
    shop_zone()  # fail at startup rather than on the first invoice
    check_language("SHOP_LANGUAGE or --language", language)
    mailer, templates = configure_email(options, EXAMPLES)
    storefront_urls = (templates.shop_url, *return_origins, *cors_origins)
    settings = Settings(
        mailer=mailer,
        templates=templates,
        users_url=users_url,
        language=language,
        users_secrets=users_secrets(),
        providers=load_providers(providers or default_providers()),
        return_origins=return_origins,
        pay_within_s=pay_within_minutes * 60,
        limits=Limits(order_units=order_units),
        declined_cards=declined_cards,
        allowance=create_allowance("orders", customer_kib_per_day),
        cors_origins=cors_origins,
        webhook_networks=webhook_networks,
        is_public=has_public_url(storefront_urls) or not is_loopback(options["host"]),
    )
    serve("orders", partial(create_app, settings=settings), **options)


@main.command()
@endpoints_option("worker")
@provider_options
@metrics_options
@click.option("--insecure", is_flag=True, help=INSECURE_HELP)
@click.option(
    "--stop-seconds",
    type=click.IntRange(min=0),
    default=20,  # allows two provider calls to time out, and is below the 30 s grace period in deploy/
    show_default=True,
    help="After SIGTERM, wait this long for running jobs to finish.",
)
def worker(
    endpoints: str,
    providers: tuple[str, ...],
    metrics_port: int | None,
    metrics_host: str,
    insecure: bool,
    stop_seconds: int,
) -> None:
    """Run a background worker.

    Workers charge and refund payments, and expire unpaid orders. Without a worker, no order gets paid.

    A worker is part of the order service. It needs the same ORDERS_MASTER_KEY or ORDERS_KEY_SERVICE, and the same
    payment provider secrets.
    """
    from services.orders.providers.loading import default_providers, load_providers
    from services.orders.worker import Listener, run_worker
    from services.shared.telemetry.logs import configure_logs

    shop_zone()  # fail at startup rather than on the first invoice
    check_shop_language()
    configure_logs("worker")
    listener = Listener(metrics_host, metrics_port, insecure) if metrics_port is not None else None
    run_worker(endpoints, load_providers(providers or default_providers()), stop_seconds, listener)


@main.command("finish-upgrade")
@endpoints_option("orders")
def finish_upgrade(endpoints: str) -> None:
    """Enable this version's new features, and migrate the records while the service keeps running.

    Run it once all of the shop's processes are upgraded. The service can then no longer be rolled back, and any older
    process stops itself. If you interrupt the command, the service continues the work. Safe to repeat.
    """
    from services.orders.migrations import MIGRATIONS
    from services.shared.finish_upgrade import finish_upgrade as finish

    print_result(uvloop.run(finish(endpoints, MIGRATIONS)))


@main.command("rotate-master-key")
@endpoints_option("orders")
def rotate_master_key(endpoints: str) -> None:
    """Rotate the master key for this service's personal data.

    Records do not need to be re-encrypted, and the service keeps running. If you keep the key in the variable
    ORDERS_MASTER_KEY, first set it to 'NEW OLD'. With a key management service, first create a new key there.
    """
    from services.orders.migrations import MIGRATIONS
    from services.shared.customer_keys import rotate_master_key as rotate

    print_result(uvloop.run(rotate(endpoints, MIGRATIONS)))


@main.command("replace-link-key")
@endpoints_option("orders")
def replace_link_key(endpoints: str) -> None:
    """Replace the key that signs guests' order links and email confirmation codes, after a break-in.

    All existing links and codes stop working, and open event streams end within ten minutes. A guest who opens an old
    link is emailed a new one once any restore has been reviewed. Without a mail server, they have to ask you.
    """
    from services.orders.migrations import MIGRATIONS
    from services.orders.order import contacts
    from services.shared.store.connecting import connect_command

    async def replace() -> None:
        async with connect_command(endpoints, MIGRATIONS) as store:
            await contacts.replace_link_key(store)

    uvloop.run(replace())
    print_result("Replaced the key, and revoked all guests' links. See --help for how guests get new ones.")


@main.command()
@endpoints_option("orders")
@subscription_options
def subscribe(**options: Any) -> None:
    """Let the service NAME read this service's events. Safe to run more than once."""
    from services.contracts.events import ORDER_TYPES
    from services.orders.migrations import MIGRATIONS
    from services.shared.subscribe import ensure_subscription

    print_result(ensure_subscription(MIGRATIONS, ORDER_TYPES, **options))
