"""Reports incidents while a payment provider fails for the whole shop, as opposed to one request."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import kvstore
from services.orders.providers.provider import AccountFault, ProviderRefused, ProviderUnknown
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.tracker import incident_tracker

# A key may have only some permissions, so these incidents end only when the same call succeeds.
_KIND_BY_CALL: Final = {"authorise": IncidentKind.PAYMENTS_REFUSED, "changes": IncidentKind.PROVIDER_EVENTS_UNREADABLE}
_READ_CALLS: Final = ("find", "changes")  # these can succeed while every payment fails
# Visitors might provoke a 429 or a 500, or overload the user service (`no_answer`), so no worker steps aside for those.
_NO_RESPONSE_CODES: Final = ("timeout", "connection_lost")


@contextmanager
def track_provider(store: kvstore.Client, provider: str, call: str, *, is_new_payment: bool = False) -> Iterator[None]:
    """Record the outcome of a call to a provider, whose method is named by `call`.

    Unexplained errors count only for new payments and the event feed, because a call about an older payment may fail
    forever for reasons of its own. Raises `JobLost` if the worker steps aside.
    """
    tracker = incident_tracker(store)
    call_kind = _KIND_BY_CALL.get(call, IncidentKind.PROVIDER_PERMISSION_MISSING)
    call_subject = provider if call in _KIND_BY_CALL else f"{provider} {call}"
    try:
        yield
    except (ProviderRefused, ProviderUnknown) as error:
        if error.code in _NO_RESPONSE_CODES:
            tracker.record_unusable(provider, error.code, may_be_transient=True)
        if error.account_fault is AccountFault.KEY_REJECTED:
            tracker.record_unusable(provider, IncidentKind.PROVIDER_KEY_REJECTED.value, may_be_transient=False)
            tracker.record_failure(IncidentKind.PROVIDER_KEY_REJECTED, provider)
        elif error.account_fault is AccountFault.PERMISSION_MISSING:
            tracker.record_failure(call_kind, call_subject, error.account_fault.value)
        elif error.account_fault is AccountFault.NOT_ACTIVATED and is_new_payment:
            tracker.record_failure(IncidentKind.PAYMENTS_REFUSED, provider, error.account_fault.value)
        elif call_kind is IncidentKind.PROVIDER_EVENTS_UNREADABLE:
            tracker.record_failure(call_kind, call_subject, may_be_transient=True)
        elif is_new_payment and (isinstance(error, ProviderUnknown) or error.is_retryable):
            tracker.record_failure(IncidentKind.PROVIDER_FAILING, provider, may_be_transient=True)
        raise
    tracker.record_usable(provider)
    tracker.record_success(IncidentKind.PROVIDER_KEY_REJECTED, provider)
    tracker.record_success(call_kind, call_subject)
    if call not in _READ_CALLS:
        record_accepted_write(store, provider)


def record_accepted_write(store: kvstore.Client, provider: str) -> None:
    incident_tracker(store).record_success(IncidentKind.PROVIDER_FAILING, provider)
