"""Kinds of jobs that one service writes and another service's workers do. Each service declares its other kinds
itself."""

from __future__ import annotations

from typing import Final

# Remove a person's data from the orders. The subject is the id of the user whose account is erased. An order that is
# still under way keeps its address until it ends, or until the moment `by_ms` (an argument) at the latest.
FORGET_CUSTOMER: Final = "forget-customer"
