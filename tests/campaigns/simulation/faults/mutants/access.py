"""Mutants of access control (rule X17 in docs/develop/raft.md)."""

from __future__ import annotations

from kvstore.server.components import Components
from kvstore.server.reads.reads import Reads
from kvstore.state.applier import Applier
from kvstore.state.reader import Reader
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X17a")
def skip_write_authorisation(patches: Patches) -> None:
    """Writes are executed regardless of the access key's permissions."""
    patches.rewrite(Applier, "_execute_requests", ("if not is_allowed and", "if False and"))
    patches.rewrite(Reader, "authorize_write", ("authorize(rights, request)", "None"))


@mutant("X17b", aim="changing rights")
def authorise_reads_on_arrival(patches: Patches) -> None:
    """A read is authorised on arrival, against access keys that may be stale."""
    patches.rewrite(
        Reads,
        "linearizable",
        (
            "    self._next_round.append(read)",
            "    credential_id = NOBODY if read.connection is None else read.connection.credential_id\n"
            "    refused = self._machine.reader.authorize_read(read.request, credential_id)\n"
            "    if refused is not None:\n"
            "        read.reply(codec.Answer(read.id, Raw(refused)))\n"
            "        return\n"
            "    self._next_round.append(read)",
        ),
    )
    patches.rewrite(Reads, "_respond", ("self._machine.reader.authorize_read(request, credential_id)", "None"))


@mutant("X17c", aim="changing rights")
def watch_survives_revocation(patches: Patches) -> None:
    """A watch continues after its access key loses permission."""
    patches.rewrite(Components, "_access_changed", ("self.watches.access_changed()", "pass"))


@mutant("X17h", aim="changing rights")
def skip_permission_recheck(patches: Patches) -> None:
    """The leader executes an admitted write even if its access key has since lost permission."""
    patches.rewrite(Applier, "_execute_requests", ("rights is allowed_by", "allowed_by is not None"))
