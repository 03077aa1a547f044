"""The `status`, `health`, `leave`, `member` and `transfer-leader` commands."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

import click
import msgspec

from kvstore.cli.shared.dev_cluster import read_dev_cluster
from kvstore.cli.shared.options import Connection, NodeName, connection_options, dev_directory, output_option
from kvstore.cli.shared.output import UNAVAILABLE, echo, print_json, print_result, print_table, progress
from kvstore.cli.shared.text import as_json
from kvstore.client.admin.members import member_status, newest_status, probe_commit, probe_endpoints, probe_quorum
from kvstore.protocol import alarms
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused
from kvstore.protocol.model import Member, NodeStatus

if TYPE_CHECKING:
    from kvstore.client.client import Client

# A node that does not respond within this time is shown as unreachable.
_STATUS_TIMEOUT_S = 1.0
_POLL_INTERVAL_S = 0.05
_DISK_STALLED_MESSAGE = "its disk is stalled"
STATUS_COLUMNS = ("node", "address", "role", "leader", "term", "commit", "applied", "revision", "tls", "note")

Responses = list[tuple[Member, NodeStatus | KvError]]


@click.command()
@click.option("--digest", is_flag=True, help="Also hash all records of each node. This is slow for a large store.")
@output_option
@connection_options
def status(digest: bool, output: str, connection: Connection) -> int:
    """Show the state of each node of the cluster.

    \b
      kvstore status
      kvstore status --output json

    If the cluster is available, the exit code is 0, even if a node is down. Otherwise it is 3, and standard error
    says why. It also warns if the endpoints belong to different clusters, or a node leads a cluster of its own.
    """
    timeout_s = connection.timeout_s if digest else min(_STATUS_TIMEOUT_S, connection.timeout_s)

    async def check(client: Client) -> tuple[Responses, str]:
        nodes, mismatch = await _survey(client, timeout_s, digest=digest)
        if mismatch:
            echo(f"warning: {mismatch}", err=True)
        if any(not isinstance(response, KvError) and response.leader for _, response in nodes):
            return nodes, await _unavailable_reason(client, nodes)
        return nodes, f"there is no leader; {_summarize_members(nodes)}"

    with progress("hashing") if digest else nullcontext():
        nodes, reason = connection.call(check)
    if output == "json":
        print_json(
            [
                {
                    "member": as_json(member),
                    "status": None,
                    "error": {"code": response.code, "message": response.message},
                }
                if isinstance(response, KvError)
                else {"member": as_json(member), "status": as_json(response), "error": None}
                for member, response in nodes
            ]
        )
    else:
        print_table(
            STATUS_COLUMNS, [_status_row(member, response, _member_problems(nodes)) for member, response in nodes]
        )
    if reason:
        echo(f"the cluster is unavailable: {reason}", err=True)
    return UNAVAILABLE if reason else 0


@click.command()
@output_option
@connection_options
def health(output: str, connection: Connection) -> int:
    """Check whether the cluster is available.

    \b
      kvstore health
      kvstore health --timeout 60            wait for a cluster that is starting

    It commits a write that changes no record. If that succeeds, the exit code is 0, even if a node is down, behind,
    stalled or damaged: the output lists such nodes and all replica alarms. The exit code is 3 if the store is over its
    quota, if the write does not commit within --timeout seconds, if the endpoints belong to different clusters, or if
    a node leads a cluster of its own.
    """

    async def check(client: Client) -> tuple[str, Responses]:
        reason = ""
        try:
            await probe_commit(client)
        except KvError as error:
            reason = f"cannot commit a write: {error}"
        try:
            nodes, mismatch = await _survey(client, min(_STATUS_TIMEOUT_S, connection.timeout_s))
        except KvError as error:
            return reason or str(error), []
        if mismatch:
            return mismatch, nodes
        return (f"{reason}; {_summarize_members(nodes)}" if reason else await _unavailable_reason(client, nodes)), nodes

    reason, nodes = connection.call(check)
    replica_alarms = [alarm for alarm in _alarms(nodes) if alarm.partition(":")[0] in alarms.ADVICE]
    lines = [f"not healthy: {reason}" if reason else f"healthy: {_summarize_members(nodes)}"]
    lines += [f"alarm {alarm}: {alarms.ADVICE[alarm.partition(':')[0]]}" for alarm in replica_alarms]
    result = {"healthy": not reason, "reason": reason, "problems": _member_problems(nodes), "alarms": _alarms(nodes)}
    print_result(output, result, *lines)
    return UNAVAILABLE if reason else 0


async def _survey(client: Client, timeout_s: float, *, digest: bool = False) -> tuple[Responses, str]:
    """Return each member's status, and a description of the problem if the nodes are not one cluster, or "".

    Raises `KvError` if no node responds.
    """
    nodes, (endpoints, foreign) = await asyncio.gather(
        _fetch_statuses(client, timeout_s, digest=digest), probe_endpoints(client, min(_STATUS_TIMEOUT_S, timeout_s))
    )
    if foreign:
        return nodes, (
            f"the endpoints belong to different clusters ({'; '.join(foreign)}). Stop the programs that write, and see "
            '"Endpoints belong to different clusters" in `kvstore docs operate/operations`'
        )
    statuses = [*endpoints, *(response for _, response in nodes if not isinstance(response, KvError))]
    if leaders := _false_leaders(statuses):
        return nodes, (
            f"{' or '.join(leaders)} leads a cluster of its own, so writes to it may be lost. "
            'See "Logs conflict" in `kvstore docs operate/operations`'
        )
    return nodes, ""


def _false_leaders(statuses: list[NodeStatus]) -> list[str]:
    """Describe each leader that acts as the only voter, although that voter is another node or it has a rival."""
    leaders = {status.leader_client_address: status for status in statuses if status.role == "leader"}
    sole_leaders = []
    for address, leader in leaders.items():
        voter_ids = [member.node_id for member in leader.members if member.voter]
        if len(voter_ids) != 1:
            continue
        if voter_ids[0] not in ("", leader.node_id):
            return [f"{leader.name} at {address}"]
        sole_leaders.append(f"{leader.name} at {address}")
    has_rival = len(leaders) > 1 or len({status.leader for status in statuses if status.leader}) > 1
    return sole_leaders if has_rival else []


def _alarms(nodes: Responses) -> list[str]:
    return sorted({alarm for _, response in nodes if not isinstance(response, KvError) for alarm in response.alarms})


async def _fetch_statuses(client: Client, timeout_s: float, *, digest: bool = False) -> Responses:
    """Fetch every member's status. Raises `KvError` if no node responds.

    A node may not know that it is lagging, so each gets `_STATUS_TIMEOUT_S` to apply and sync the highest commit index
    reported. If it fails to, the reason is recorded in its `behind` field.
    """
    wait_s = min(timeout_s, _STATUS_TIMEOUT_S)
    members = (await newest_status(client, leader_timeout=wait_s)).members

    async def fetch(member: Member) -> NodeStatus | KvError:
        try:
            return await member_status(client, member, digest=digest, timeout=timeout_s)
        except KvError as error:
            return error

    responses = await asyncio.gather(*map(fetch, members))
    commit_index = max(
        (response.commit_index for response in responses if not isinstance(response, KvError)), default=0
    )

    async def check_lag(member: Member, response: NodeStatus | KvError) -> NodeStatus | KvError:
        if isinstance(response, KvError) or response.storage_error or response.behind:
            return response
        latest = response
        with suppress(KvError, TimeoutError):  # fall back to its last response
            async with asyncio.timeout(wait_s):
                while min(latest.applied_index, latest.durable_index) < commit_index:
                    await asyncio.sleep(_POLL_INTERVAL_S)
                    latest = await member_status(client, member)
        if latest.applied_index < commit_index:
            return msgspec.structs.replace(
                response, behind=f"it is {commit_index - latest.applied_index} entries behind"
            )
        return (
            msgspec.structs.replace(response, behind=_DISK_STALLED_MESSAGE)
            if latest.durable_index < commit_index
            else response
        )

    return list(zip(members, await asyncio.gather(*map(check_lag, members, responses)), strict=True))


def _member_problems(nodes: Responses) -> dict[str, str]:
    """Return a description of the problem with each unhealthy member, keyed by name."""
    has_leader = any(not isinstance(response, KvError) and response.leader for _, response in nodes)

    def diagnose(response: NodeStatus | KvError) -> str:
        if isinstance(response, KvError):
            return response.message
        is_partitioned = has_leader and not response.leader
        if f"{alarms.DISK_STALLED}:{response.name}" in response.alarms:
            return response.storage_error or _DISK_STALLED_MESSAGE
        return response.storage_error or response.behind or ("it has no known leader" if is_partitioned else "")

    return {member.name: problem for member, response in nodes if (problem := diagnose(response))}


async def _unavailable_reason(client: Client, nodes: Responses) -> str:
    """Return why the cluster rejects reads or writes, or an empty string if it accepts both."""
    try:
        await probe_quorum(client)
    except KvError as error:
        return f"{error}; {_summarize_members(nodes)}"
    responses = [response for _, response in nodes if not isinstance(response, KvError)]
    voters = {member.name for member, _ in nodes if member.voter}
    failed_voters = sorted(voters & {response.name for response in responses if response.storage_error})
    if failed_voters and 2 * len(failed_voters) >= len(voters):  # the quorum probe is a read, so it misses failed disks
        return f"writes are rejected: the disk has failed on {', '.join(failed_voters)}"
    # The cluster keeps serving under other alarms. Failing a health check for them would turn a risk into an outage.
    return "the store is full, so writes that add data are rejected (alarm: quota)" if "quota" in _alarms(nodes) else ""


def _summarize_members(nodes: Responses) -> str:
    problems = _member_problems(nodes)
    voters = [member.name for member, _ in nodes if member.voter]
    unreachable_voters = [member.name for member, response in nodes if member.voter and isinstance(response, KvError)]
    healthy_voters = [name for name in voters if name not in problems]
    text = f"{len(healthy_voters)} of {len(voters)} voters responding"
    text += " and up to date" if len(healthy_voters) + len(unreachable_voters) < len(voters) else ""
    text += f" (unreachable: {', '.join(unreachable_voters)})" if unreachable_voters else ""
    for name, problem in problems.items():
        text += "" if name in unreachable_voters else f"; {'' if name in voters else 'learner '}{name}: {problem}"
    return text


force_option = click.option(
    "--force",
    is_flag=True,
    help="Remove the node even if the remaining live nodes are not a majority. RISK: the cluster then rejects "
    "writes and linearizable reads until enough nodes return. If they never do, you will need `kvstore "
    "recover`.",
)


@click.command()
@click.argument("name", type=NodeName())
@force_option
@output_option
@connection_options
def leave(name: str, force: bool, output: str, connection: Connection) -> None:
    """Remove a node from the cluster.

    \b
      kvstore leave n3
      kvstore leave n1 --dev data            a node of `kvstore dev --data-dir data`

    The node may be alive or dead. If it is the leader, it first transfers leadership. If it is running, it exits.

    If the remaining live nodes would not be a majority, nothing changes, and the exit code is 1.
    """
    _remove(name, force, output, connection)


def _remove(name: str, force: bool, output: str, connection: Connection) -> None:
    if directory := dev_directory():
        read_dev_cluster(directory).check_can_change_members()
    with progress(f"removing {name}"):
        members = connection.call(lambda client: remove_member(client, name, connection.timeout_s, force=force))
    show_members(f"{name} has left", members, output)


def show_members(summary: str, members: tuple[Member, ...], output: str) -> None:
    print_result(output, as_json(members), f"{summary}; members: {', '.join(member.name for member in members)}")


async def remove_member(client: Client, name: str, timeout_s: float, *, force: bool = False) -> tuple[Member, ...]:
    """Remove a member and return the remaining ones. Raises `KvError`.

    If the member is the leader, leadership is transferred first, but only after the leader has confirmed that nothing
    else prevents the removal. A rejected removal therefore has no side effects.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    voters = [member.name for member in (await client.status()).members if member.voter]
    if voters == [name]:
        raise Refused(f"{name} is the only voter and cannot be removed", code="would_lose_quorum")
    while True:
        try:
            return await client.member_remove(name, force=force)
        except Refused as error:
            # The member may be re-elected after each transfer, so the deadline bounds the retries.
            if error.code != "cannot_remove_leader" or asyncio.get_running_loop().time() > deadline:
                raise
        except OutcomeUnknown:
            with suppress(KvError):  # propagating it would wrongly imply that nothing changed
                members = (await client.status()).members
                if all(member.name != name for member in members):
                    return members
            raise
        await client.transfer_leader()
        await _wait_for_new_leader(client, name, deadline)


async def _wait_for_new_leader(client: Client, old_leader: str, deadline: float) -> None:
    while asyncio.get_running_loop().time() < deadline:
        node_status = await client.status()
        if node_status.leader and node_status.leader != old_leader:
            return
        await asyncio.sleep(_POLL_INTERVAL_S)


@click.group()
def member() -> None:
    """Show and change the members of the cluster."""


@member.command(name="list")
@output_option
@connection_options
def list_(output: str, connection: Connection) -> None:
    """List the members, and show which are voters.

    \b
      kvstore member list
    """
    members = connection.call(lambda client: newest_status(client, leader_timeout=_STATUS_TIMEOUT_S)).members
    if output == "json":
        print_json(as_json(members))
        return
    print_table(
        ("name", "role", "peers", "clients", "node id"),
        [(m.name, "voter" if m.voter else "learner", m.peer_address, m.client_address, m.node_id) for m in members],
    )


@member.command()
@click.argument("name", type=NodeName())
@force_option
@output_option
@connection_options
def remove(name: str, force: bool, output: str, connection: Connection) -> None:
    """Remove a node from the cluster, like `kvstore leave`.

    \b
      kvstore member remove n3

    To replace a dead node, remove it, and add a new one with `kvstore join`.
    """
    _remove(name, force, output, connection)


@member.command()
@click.argument("name", type=NodeName())
@output_option
@connection_options
def promote(name: str, output: str, connection: Connection) -> None:
    """Promote a learner to a voter.

    \b
      kvstore member promote n4

    If the learner is unreachable or too far behind, nothing changes, and the exit code is 1.
    """
    members = connection.call(lambda client: client.member_promote(name))
    show_members(f"{name} is now a voter", members, output)


@click.command(name="transfer-leader")
@click.argument("name", type=NodeName(), default="")
@output_option
@connection_options
def transfer_leader(name: str, output: str, connection: Connection) -> None:
    """Make another node the leader.

    \b
      kvstore transfer-leader                the node with the most complete log
      kvstore transfer-leader n2

    If NAME is not a member or not a voter, the exit code is 1. If NAME cannot be reached or does not take over in
    time, the exit code is 3, and the leader does not change.
    """

    async def transfer(client: Client) -> str:
        old_leader = (await client.status()).leader
        if name and old_leader == name:
            return old_leader
        await client.transfer_leader(name)
        await _wait_for_new_leader(client, old_leader, asyncio.get_running_loop().time() + connection.timeout_s)
        return (await client.status()).leader

    leader = connection.call(transfer)
    print_result(output, {"leader": leader}, f"{leader} is the leader" if leader else "there is no leader yet")


def _status_row(member: Member, response: NodeStatus | KvError, problems: dict[str, str]) -> tuple[str, ...]:
    if isinstance(response, KvError):
        role, note = (
            ("another node", response.message) if response.code == "wrong_node" else ("unreachable", response.code)
        )
        return (member.name, member.client_address, role, "", "", "", "", "", "", note)
    notes = problems.get(member.name), *(f"alarm: {alarm}" for alarm in response.alarms), response.digest
    return (
        member.name,
        member.client_address,
        response.role,
        response.leader,
        str(response.term),
        str(response.commit_index),
        str(response.applied_index),
        str(response.revision),
        response.tls,
        ", ".join(filter(None, notes)),
    )
