"""The software releases, of which the newest gates new writes.

They are separate from `services/orders/migrations/`, because that package imports the code that needs them.
"""

from __future__ import annotations

from typing import Final

from services.shared.store.migrations import Release
from services.shared.store.owners import Service

RELEASE_4_0: Final = Release(Service.ORDERS, 21, "4.0.0")  # only a step: it gates no writes
RELEASE_5_0: Final = Release(Service.ORDERS, 25, "5.0.0")
