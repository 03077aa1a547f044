"""The options with which a service sends emails."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from services.shared.command_line import F, overlay_option
from services.shared.emails.mailers import FileMailer, Mailer
from services.shared.private_files import variable
from services.shared.serving.serve import CannotServe

if TYPE_CHECKING:
    from services.shared.emails.writing import Templates


def email_options(directory: str) -> Callable[[F], F]:
    """Return the options. `directory` is the default for emails that are files, or empty for no emails."""

    def decorate(command: F) -> F:
        command = overlay_option(command)
        command = click.option(
            "--email-directory", default=directory, show_default=bool(directory),
            help="Without MAIL_URL, write emails as files into this directory. This is for development.",
        )(command)  # fmt: skip
        return click.option(
            "--shop-url", envvar="SHOP_URL", default="",
            help="The address of the shop's pages, for the links in emails, and for the return from a payment page.",
        )(command)  # fmt: skip

    return decorate


def open_email(options: dict[str, Any], examples: Mapping[str, Mapping[str, Any]]) -> tuple[Mailer | None, Templates]:
    """Take the values of `email_options` out of `options`. Return the mailer, or None if emails are off, and the
    templates, which are tried with `examples`. Raises `CannotServe`."""
    from services.shared.emails.writing import SHOP_NAME, SHOP_URL, Templates
    from services.shared.overlay import NO_OVERLAY, Overlay

    shop_url, directory, own = (options.pop(name) for name in ("shop_url", "email_directory", "overlay"))
    mailer: Mailer | None = FileMailer(directory) if directory else None
    name = SHOP_NAME
    if url := variable("MAIL_URL"):
        from services.shared.emails.smtp import SmtpMailer

        mailer = SmtpMailer(url)
        name = mailer.name
        if not shop_url:
            raise CannotServe("startup_failed", "emails have links to the shop: set SHOP_URL, or give --shop-url")
    elif directory and not _is_writable(Path(os.path.expanduser(directory)).absolute()):
        raise CannotServe(
            "startup_failed",
            f"emails cannot be written to {directory}: set MAIL_URL, or give another --email-directory",
        )
    if shop_url and not re.fullmatch(r"https?://[^\s/?#][^\s?#]*", shop_url):
        raise CannotServe("startup_failed", f"SHOP_URL must be like https://shop.example, not {shop_url!r}")
    if variable("MAIL_TEMPLATES"):
        raise CannotServe("startup_failed", "SHOP_OVERLAY has replaced MAIL_TEMPLATES: see docs/shop/overlay.md")
    overlay = Overlay(Path(own)) if own else NO_OVERLAY
    templates = Templates(name, shop_url or SHOP_URL, overlay)
    templates.check(examples)
    overlay.warn()
    return mailer, templates


def _is_writable(directory: Path) -> bool:
    """Return whether files can be created in a directory, which need not exist yet."""
    nearest = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    return nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK)
