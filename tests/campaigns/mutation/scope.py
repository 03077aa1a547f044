"""The modules that get faults, and the tests that may notice them."""

from __future__ import annotations

from pathlib import Path

# The modules that decide on money, stock, rights, idempotency, erasure, sessions and leases.
MODULES = (
    "kvstore/protocol/counter.py",
    "kvstore/client/transactions/transaction.py",
    "kvstore/server/access/admin_keys.py",
    "kvstore/server/access/authentication.py",
    "kvstore/state/access/keys.py",
    "kvstore/state/leases.py",
    "kvstore/state/access/rights.py",
    "kvstore/state/sessions.py",
    "kvstore/state/txn.py",
    "services/orders/order/order_store.py",
    "services/orders/catalogue/catalogue.py",
    "services/orders/rules/draft.py",
    "services/orders/rules/cancellation_rules.py",
    "services/orders/privacy/erasure.py",
    "services/orders/rules/fulfilment_rules.py",
    "services/orders/rules/payment_rules.py",
    "services/orders/checkout/placement.py",
    "services/contracts/prices.py",
    "services/orders/prices/calculation.py",
    "services/orders/prices/pricing.py",
    "services/orders/records/prices.py",
    "services/orders/records/stock.py",
    "services/orders/prices/tables_and_coupons.py",
    "services/orders/payments/payment_jobs.py",
    "services/users/accounts/administration.py",
    "services/users/authentication/credentials.py",
    "services/users/erasure/erasure.py",
    "services/users/authentication/passwords.py",
    "services/users/accounts/recovery.py",
    "services/users/authentication/sessions.py",
    "services/users/throttle.py",
    "services/shared/auth/ended_sessions.py",
    "services/shared/api/etags.py",
    "services/shared/store/idempotency.py",
    "services/shared/http/limits.py",
    "services/shared/auth/public_keys.py",
    "services/users/authentication/signing_keys.py",
    "services/shared/auth/tokens.py",
)

# Tests that run the product in their own process. A fault exists only in the memory of one process.
TESTS = (
    "tests/kvstore/server/access/test_access.py",
    "tests/kvstore/server/access/test_admin_keys.py",
    "tests/kvstore/server/access/test_authentication.py",
    "tests/kvstore/client/test_transaction.py",
    "tests/kvstore/test_embedded.py",
    "tests/kvstore/state/*.py",
    "tests/kvstore/state/access/*.py",
    "tests/services/**/*.py",
)
NOT_AMONG_THEM = (
    # Left out: tests that start the services as separate processes.
    "tests/demo/test_demo.py",
    "tests/services/admin/test_backups.py",
    "tests/services/admin/test_own_shop.py",
    "tests/services/pages/test_in_chromium.py",
    "tests/services/orders/checkout/test_hot_product.py",
    "tests/demo/test_sandbox_restarts.py",
    "tests/demo/test_seed.py",
    "tests/services/test_service_process.py",
    "tests/services/test_services_page.py",
    "tests/demo/test_shoppers.py",
    "tests/services/shared/work/test_work_metrics.py",
    # Left out: tests of the simulation's checks, and of the auditor.
    "tests/services/admin/test_audit.py",
    "tests/selftests/checkers/test_property.py",
)


def files_of_tests(root: Path) -> list[str]:
    """Return the files of `TESTS` as paths relative to `root`, in order."""
    found = {path.relative_to(root).as_posix() for pattern in TESTS for path in root.glob(pattern)}
    return sorted(name for name in found - set(NOT_AMONG_THEM) if Path(name).name.startswith("test_"))
