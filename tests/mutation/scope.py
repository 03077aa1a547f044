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
    "services/orders/order/draft.py",
    "services/orders/order/cancellation_rules.py",
    "services/orders/erasure.py",
    "services/orders/fulfilment/fulfilment_rules.py",
    "services/orders/payments/payment_rules.py",
    "services/orders/checkout/placement.py",
    "services/contracts/prices.py",
    "services/orders/prices/calculation.py",
    "services/orders/prices/pricing.py",
    "services/orders/prices/records.py",
    "services/orders/prices/terms.py",
    "services/orders/job_handlers.py",
    "services/users/administration.py",
    "services/users/credentials.py",
    "services/users/erasure.py",
    "services/users/passwords.py",
    "services/users/recovery.py",
    "services/users/sessions.py",
    "services/users/throttle.py",
    "services/shared/web/ended_sessions.py",
    "services/shared/web/etags.py",
    "services/shared/store/idempotency.py",
    "services/shared/store/leases.py",
    "services/shared/web/limits.py",
    "services/shared/web/public_keys.py",
    "services/users/signing_keys.py",
    "services/shared/web/tokens.py",
)

# Tests that run the product in their own process. A fault exists only in the memory of one process.
TESTS = (
    "tests/kvstore/server/access/test_access.py",
    "tests/kvstore/server/access/test_admin_keys.py",
    "tests/kvstore/server/access/test_authentication.py",
    "tests/kvstore/client/test_transaction.py",
    "tests/kvstore/test_embedded.py",
    "tests/kvstore/state/*.py",
    "tests/services/**/*.py",
)
NOT_AMONG_THEM = (
    # Left out: tests that start the services as separate processes.
    "tests/services/tools/test_demo.py",
    "tests/services/orders/checkout/test_hot_product.py",
    "tests/services/tools/test_sandbox_restarts.py",
    "tests/services/tools/test_seed.py",
    "tests/services/test_service_process.py",
    "tests/services/test_services_page.py",
    "tests/services/tools/test_shoppers.py",
    "tests/services/shared/work/test_work_metrics.py",
    "tests/kvstore/state/storage/test_kill.py",
    # Left out: tests of the simulation's checks, and of the auditor.
    "tests/services/tools/test_audit.py",
    "tests/selftests/test_checkers_property.py",
)


def files_of_tests(root: Path) -> list[str]:
    """Return the files of `TESTS` as paths relative to `root`, in order."""
    found = {path.relative_to(root).as_posix() for pattern in TESTS for path in root.glob(pattern)}
    return sorted(name for name in found - set(NOT_AMONG_THEM) if Path(name).name.startswith("test_"))
