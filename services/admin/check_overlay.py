"""Checks an overlay as the pages and both services do at their start."""

from __future__ import annotations

from pathlib import Path

from services.orders.emails.template_values import EXAMPLES as OF_ORDERS
from services.pages.serving.rendering import check_templates
from services.shared.emails.writing import Templates
from services.shared.overlay import Overlay
from services.shared.serving.serve import CannotServe
from services.users.email_jobs import EXAMPLES as OF_USERS


def check_folder(folder: Path) -> None:
    """Raise `CannotServe` `bad_overlay`, with a line for each mistake in an overlay."""
    overlay = Overlay(folder)
    check_templates(overlay)
    Templates(overlay=overlay).check(OF_ORDERS | OF_USERS)
    if overlay.mistakes:
        raise CannotServe("bad_overlay", "\n  ".join([f"correct these mistakes in {folder}:", *overlay.mistakes]))
