"""Admission to the user service under overload (`shared/http/admission.py`)."""

import time
from typing import Final

from aiohttp import web

from services.shared.api.endpoints import Endpoint
from services.shared.http.admission import GATE, Stage
from services.shared.http.client_addresses import client_of
from services.users.authentication.passwords import HASHING_MAX

SLOTS: Final = 3 * HASHING_MAX  # a pool gets a quarter, so direct clients leave room for sign-ins through the pages


class UserAdmission:
    """Requests that hash a password have their own pool. Calls of the pages were admitted there."""

    def stage_of(self, declared: Endpoint) -> Stage:
        fields = declared.body.__struct_fields__ if declared.body is not None else ()
        return Stage.ACCOUNT if any("password" in field for field in fields) else Stage.PAGE

    async def enter(self, request: web.Request, stage: Stage) -> None:
        if client_of(request).pages_backlog_s is None:
            await request.app[GATE].enter(request, stage, time.time())
