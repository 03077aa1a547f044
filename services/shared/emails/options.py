"""Command-line options for sending email."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from services.shared.command_line import F, overlay_option
from services.shared.emails.mailers import FileMailer, Mailer
from services.shared.private_files import read_env
from services.shared.serving.serve import CannotServe

if TYPE_CHECKING:
    from services.shared.emails.rendering import Templates


def email_options(directory: str) -> Callable[[F], F]:
    """Return a decorator that adds the email options. `directory` is the default `--email-directory`, if any."""

    def decorate(command: F) -> F:
        command = overlay_option(command)
        command = click.option(
            "--email-directory", default=directory, show_default=bool(directory),
            help="Write emails to this directory if MAIL_URL is not set. For development.",
        )(command)  # fmt: skip
        return click.option(
            "--shop-url", envvar="SHOP_URL", default="",
            help="Storefront URL, used in email links and for returning from payment pages.",
        )(command)  # fmt: skip

    return decorate


def configure_email(
    options: dict[str, Any], examples: Mapping[str, Mapping[str, Any]]
) -> tuple[Mailer | None, Templates]:
    """Pop the `email_options` values from `options`, and return the mailer and templates. Raises `CannotServe`.

    The mailer is None if email is disabled. The templates are checked by rendering `examples`.
    """
    from services.shared.emails.rendering import SHOP_NAME, SHOP_URL, Templates
    from services.shared.overlay import NO_OVERLAY, Overlay

    shop_url, directory, overlay_path = (options.pop(name) for name in ("shop_url", "email_directory", "overlay"))
    mailer: Mailer | None = FileMailer(directory) if directory else None
    name = SHOP_NAME
    if url := read_env("MAIL_URL"):
        from services.shared.emails.smtp import SmtpMailer

        mailer = SmtpMailer(url)
        name = mailer.name
        if not shop_url:
            raise CannotServe("startup_failed", "email links need the shop's URL: set SHOP_URL or pass --shop-url")
    elif directory and not _is_writable(Path(os.path.expanduser(directory)).absolute()):
        raise CannotServe(
            "startup_failed",
            f"emails cannot be written to {directory}: set MAIL_URL or choose another --email-directory",
        )
    if shop_url and not re.fullmatch(r"https?://[^\s/?#][^\s?#]*", shop_url):
        raise CannotServe("startup_failed", f"SHOP_URL must look like https://shop.example, not {shop_url!r}")
    if read_env("MAIL_TEMPLATES"):
        raise CannotServe("startup_failed", "SHOP_OVERLAY has replaced MAIL_TEMPLATES: see `kvstore docs shop/overlay`")
    overlay = Overlay(Path(overlay_path)) if overlay_path else NO_OVERLAY
    templates = Templates(name, shop_url or SHOP_URL, overlay)
    templates.check(examples)
    overlay.warn()
    return mailer, templates


def _is_writable(directory: Path) -> bool:
    """Return whether files can be created in a directory, which need not exist yet."""
    nearest = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    return nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK)
