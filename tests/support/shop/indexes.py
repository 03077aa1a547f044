from __future__ import annotations

import kvstore
from services.admin.audit.catalogue import check_catalogue
from services.admin.audit.findings import Findings
from services.admin.audit.view import View


async def check_indexes(store: kvstore.Client) -> int:
    """Run the auditor's catalogue checks and return the number of products."""
    findings = Findings()
    count, _ = await check_catalogue(View(store, 0, findings))
    assert not findings.violations, findings.violations
    return count
