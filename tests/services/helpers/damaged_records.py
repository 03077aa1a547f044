"""Damages: prices and roles that changed without an entry in the audit log, and personal data in clear."""

from __future__ import annotations

from services.shared.store.ids import now_ms
from tests.services.helpers.damages import Damaged, damage


@damage("unrecorded_price")
async def a_price_that_somebody_changed_in_secret(it: Damaged) -> str:
    return await it.set("product/cup", price=1)


@damage("unrecorded_role")
async def an_admin_whom_nobody_has_made(it: Damaged) -> str:
    origin = {"address": "", "user_agent": "", "request_id": ""}
    for at, (before, after) in enumerate([("customer", "staff"), ("staff", "customer")]):
        changed = {"id": "a", "at_ms": now_ms() + at, "action": "role_changed", "actor": 1, "subject": 7, **origin}
        await it.put(f"audit/{at:016d}/a", {"v": 1, **changed, "details": {"from": before, "to": after}})
    user = {"id": 7, "email": "", "name": "", "age": 0, "password_hash": "", "created_ms": 0}
    await it.put("user/7", {"v": 1, **user, "role": "admin"})
    return "user/7"


@damage("personal_data_in_clear")
async def an_account_that_is_not_encrypted(it: Damaged) -> str:
    user = {"id": 8, "email": "ada@example.com", "name": "Ada", "age": 36, "password_hash": "", "created_ms": 0}
    await it.put("user/8", {"v": 1, **user, "role": "customer"})
    return "user/8"
