"""Serves the seahaven-stripe-world emulator on a loopback port. Requires Python 3.14."""

import sys

import seahaven.http
from seahaven_stripe_world.http_api import handle
from seahaven_stripe_world.world import world

seahaven.http.serve(
    world, handle, host="127.0.0.1", port=int(sys.argv[1]), reset_options={"startup": {"livemode": False}}
)
