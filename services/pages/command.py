"""The `python -m services.pages` command, which runs the storefront and the back office."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from services.shared.command_line import Command, endpoints_option, overlay_option, serve, serving_options
from services.shared.local_shop import ORDERS_URL, USERS_URL
from services.shared.serving.serve import CannotServe, check_service_url, is_loopback, load_function


@click.command(cls=Command)
@endpoints_option("pages")
@serving_options(8000)
@click.option("--users-url", default=USERS_URL, show_default=True, help="URL of the user service.")
@click.option("--orders-url", default=ORDERS_URL, show_default=True, help="URL of the order service.")
@click.option("--public-url", default="", help="Public URL of the storefront, if it is behind a proxy.")
@overlay_option
@click.option("--console-url", default="", help="URL of `kvstore console`, shown to staff as a link.")
@click.option(
    "--cache/--no-cache", default=True,
    help="Cache lists, product pages and legal texts for a few seconds. Images are always cached.",
)  # fmt: skip
@click.option(
    "--file-cache", type=Path, envvar="PAGES_FILE_CACHE", show_envvar=True, metavar="DIRECTORY",
    help="Copy images and the stylesheet to this tmpfs, for the proxy to serve. See `kvstore docs shop/pages`.",
)  # fmt: skip
@click.option(
    "--extension", default="", metavar="MODULE:FUNCTION",
    help="Load extra pages and test cards. For local use only. See services/pages/extension.py.",
)  # fmt: skip
def main(
    users_url: str,
    orders_url: str,
    public_url: str,
    overlay: str,
    console_url: str,
    cache: bool,
    file_cache: Path | None,
    extension: str,
    **options: Any,
) -> None:
    """Run the storefront and the back office.

    Requires the user and order services. The store is only queried for its status.

    \b
    Variables:
      KVSTORE_URL           the cluster that the local clock is checked against
      KVSTORE_CLUSTER_FILE  a file that records its cluster id
      PAGES_SECRET          encrypts the cookies. Default: a new file in data/secrets
      BANK_TRANSFER_IMAGE   a payment QR code: the name of a file in the overlay's static/
      SHOP_LANGUAGE         the default language, e.g. de. Must match across processes. Default: en
      SHOP_TIME_ZONE        the time zone, e.g. Europe/Berlin. Must match across processes. Default: UTC

    Start the user and order services with --trusted-proxy set to this machine's address. Otherwise they treat all
    visitors as one client.
    """
    from services.pages.app import create_app, load_site
    from services.pages.serving.proxy_files import is_unsafe_cache

    check_service_url("--users-url", users_url, options["insecure"])
    check_service_url("--orders-url", orders_url, options["insecure"])
    site = load_site(users_url, orders_url, public_url, overlay, console_url, has_cache=cache)
    if extension and (not is_loopback(options["host"]) or options["workers"] > 1):
        raise click.UsageError(
            "--extension is for local testing only. It requires --host 127.0.0.1 and a single worker"
        )
    if (
        file_cache
        and public_url
        and not is_loopback(urlsplit(public_url).hostname or "")
        and is_unsafe_cache(file_cache)
    ):
        reason = "a link in an ordinary directory could expose the proxy's keys"
        advice = "mount a tmpfs there with size= and nosymfollow, or omit the option"
        raise CannotServe("startup_failed", f"--file-cache cannot use {file_cache}, because {reason}: {advice}")
    extension_factory = load_function(extension) if extension else None
    serve(
        "pages", partial(create_app, site=site, extension_factory=extension_factory, file_cache=file_cache), **options
    )
