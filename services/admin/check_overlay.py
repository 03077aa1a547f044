"""Validates an overlay with the same checks that the storefront and both services run at startup."""

from __future__ import annotations

from pathlib import Path

from services.orders.emails.template_values import EXAMPLES as OF_ORDERS
from services.pages.serving.rendering import check_templates
from services.shared.emails.rendering import Templates
from services.shared.overlay import Overlay
from services.shared.serving.serve import CannotServe
from services.users.email_jobs import EXAMPLES as OF_USERS


def validate_overlay(directory: Path) -> None:
    """Raise `CannotServe` (`bad_overlay`) if the overlay contains errors, listing one per line."""
    overlay = Overlay(directory)
    check_templates(overlay)
    Templates(overlay=overlay).check(OF_ORDERS | OF_USERS)
    if overlay.errors:
        raise CannotServe("bad_overlay", "\n  ".join([f"fix these errors in {directory}:", *overlay.errors]))
