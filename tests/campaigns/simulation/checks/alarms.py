"""Checks that nodes report damage only when an injected fault caused it.

Nodes repair damaged state and resend lost entries automatically, which could mask a bug that corrupts or loses data. A
false alarm would also send an operator looking for a broken disk.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from kvstore.system.shortage import errno_from_message, is_io_error

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.machine import Machine

RULES = {
    "false alarm": (
        "scrubs never find diverging replicas; file repairs and reports of lost entries are always explained by a fault"
    ),
}


def check_event(machine: Machine, event: str, fields: Mapping[str, Any]) -> None:
    world = machine.world
    if event == "replicas differ":
        world.fail("false alarm", f"{machine.name} reports that replicas differ: {fields}")
    elif event in ("repairing the damaged state", "the damage is confirmed"):
        if not (machine.has_damaged_state or machine.is_irreparable):
            world.fail("false alarm", f"{machine.name} reports state damage that was not injected: {fields['reason']}")
    elif event == "scrub failed" and not (machine.has_damaged_state or machine.explains_damage(fields["error"])):
        if errno_from_message(fields["error"]) != errno.ENOSPC and not is_io_error(fields["error"]):
            world.fail("false alarm", f"{machine.name} reports damage that was not injected: {fields['error']}")
    elif event == "rewriting a damaged file":
        if not machine.explains_damage(fields["reason"]):
            world.fail("false alarm", f"{machine.name} reports damage that was not injected: {fields['reason']}")
        world.counts.rewrites += 1
    elif event == "peer has lost entries":
        peer = world.machines.get(fields["peer"])
        raft = machine.node and machine.node.raft
        if peer is not None and raft is not None and raft.term not in peer.terms_with_losses:
            world.fail("false alarm", f"{machine.name} wrongly reports that {peer.name} has lost entries: {fields}")
        world.counts.resends += 1
    elif event == "the state is repaired":
        world.counts.repairs += 1
    elif event == "scrub has verified all files":
        world.counts.scrubs += 1
