"""The links that the previous release emailed to guests, which every later release must accept."""

from __future__ import annotations

import re
from typing import Final

from bench.rig.patience import until
from bench.visit.steps import PAID_MARKER
from services.shared.emails.mailers import FileMailer
from tests.campaigns.upgrade.deployment import Deployment
from tests.campaigns.upgrade.visitors import Visitors

_LINK: Final = re.compile(r"(/orders/\d+)\?token=\S+")
_LINK_COUNT: Final = 4  # each is opened after every replaced process, through random replicas
_EMAILS_SEARCHED: Final = 100  # per machine; most go to the API's shoppers


class GuestLinks:
    def __init__(self, deployment: Deployment, visitors: Visitors) -> None:
        self._mailers = [FileMailer(directory) for directory in deployment.email_directories]
        self._visitors = visitors
        self._links: dict[str, str] = {}  # by the path of the order's page

    async def collect(self) -> None:
        """Wait until several guests have been emailed their links."""

        def has_enough() -> bool:
            emails = [email for mailer in self._mailers for email in mailer.newest(_EMAILS_SEARCHED)]
            for match in filter(None, (_LINK.search(email.text) for email in emails)):
                if match[1] in self._visitors.orders and len(self._links) < _LINK_COUNT:
                    self._links[match[1]] = match[0]
            return len(self._links) == _LINK_COUNT

        await until(has_enough)

    async def check(self) -> None:
        """Open each link in a browser without cookies. Raises BenchError unless it shows the paid order."""
        assert self._links, "no links were collected"
        for path, link in self._links.items():
            guest = self._visitors.new_guest()
            await guest.open("order", link)
            assert guest.path.partition("?")[0] == path, f"the link to {path} led to {guest.path}"
            guest.expect(PAID_MARKER)
