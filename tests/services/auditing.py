"""Reads the auditor's findings and the audit log."""

from __future__ import annotations

from typing import Any

from services.admin.audit.run import Report, audit
from services.shared.api.paging import key_after_cursor
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person, Shop


def format_violations(report: Report) -> str:
    return "\n".join(
        f"{violation.code} at {violation.key}: {violation.expected} / {violation.found}"
        for violation in report.violations
    )


async def violations(paid_shop: PaidShop) -> dict[str, Any]:
    return (await audit(paid_shop.shop.store, paid_shop.books, users_store=paid_shop.shop.accounts_store)).counts


async def read_audit_log(shop: Shop, admin: Person, **query: Any) -> list[Any]:
    """Return the matching entries from both services, oldest first, excluding reads of the log itself."""
    entries = []
    for service, headers in ((shop.users, admin.account_headers), (shop.orders, admin.headers)):
        response = await service.get("/v1/audit", params={"limit": 100, **query}, headers=headers)
        assert response.status == 200, await response.text()
        entries += [entry for entry in (await response.json())["data"] if entry["action"] != "read_audit"]
    return sorted(entries, key=lambda entry: key_after_cursor(entry["cursor"]), reverse=True)
