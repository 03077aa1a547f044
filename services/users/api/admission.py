"""Admission control for the user service (see `shared/http/admission.py`)."""

import time
from typing import Final

from aiohttp import web

from services.shared.api.endpoints import Endpoint
from services.shared.http.admission import GATE, Stage
from services.shared.http.client_addresses import client_of
from services.users.authentication.passwords import PENDING_HASHES_MAX

# The account pool gets a quarter of these slots, or 75% of `PENDING_HASHES_MAX`. That leaves hashing capacity for
# storefront sign-ins, which bypass the pool.
SLOTS: Final = 3 * PENDING_HASHES_MAX


class UserAdmission:
    """Gives password-hashing requests their own pool. Requests from the storefront have already been admitted."""

    def stage_of(self, endpoint: Endpoint) -> Stage:
        fields = endpoint.body.__struct_fields__ if endpoint.body is not None else ()
        return Stage.ACCOUNT if any("password" in field for field in fields) else Stage.PAGE

    async def enter(self, request: web.Request, stage: Stage, body: bytes) -> None:
        if not client_of(request).is_storefront:
            await request.app[GATE].enter(request, stage, time.time())
