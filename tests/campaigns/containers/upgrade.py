"""Installs the previous release, and follows "Upgrade" in deploy.md to this checkout while customers buy."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final

from bench.rig.environment import ROOT
from tests.campaigns.containers.hosts import RUN_DIR, Terminal, docker, kubernetes
from tests.campaigns.containers.install import SERVICES, log, start_on_kubernetes, start_with_compose
from tests.campaigns.containers.visitors import Visitors
from tests.campaigns.drill.servers import code_blocks
from tests.campaigns.one_machine.machine import shell

_PREVIOUS_RELEASE: Final = "ce555282e"  # 4.0.0


def _unpack_previous_release() -> None:
    """Create the directory `previous` next to `checkout`."""
    shell('mkdir "$3"; git -C "$1" archive "$2" | tar -x -C "$3"', ROOT, _PREVIOUS_RELEASE, RUN_DIR / "previous")


def _follow_procedure(
    terminal: Terminal, visitors: Visitors, blocks: list[str], running_images: Callable[[], set[str]], new_image: str
) -> None:
    """Upgrade, roll back, upgrade again and finish. `running_images` returns the images of the services and pages."""
    upgrade_store, upgrade_services, roll_back, finish = blocks
    (old_image,) = running_images()
    assert old_image != new_image

    def step(name: str, commands: str, expected_image: str) -> None:
        output = terminal.run(commands)
        assert running_images() == {expected_image}, output
        log(f"{name}: {len(visitors.orders)} orders and {len(visitors.failures)} failed requests so far")

    with visitors.buying():
        step("upgraded the store", upgrade_store, old_image)
        with visitors.checking_out():
            step("upgraded the services and the pages", upgrade_services, new_image)
        with visitors.checking_out():
            step("rolled back", roll_back, old_image)
        with visitors.checking_out():
            step("upgraded again", upgrade_services, new_image)
            step("finished", finish, new_image)


def upgrade_compose() -> None:
    build, *blocks = code_blocks("Upgrade with Compose")

    def running_images() -> set[str]:
        containers = f"$(dc ps --quiet {' '.join(SERVICES)})"
        return set(terminal.run("docker inspect --format '{{.Image}}' " + containers).split())

    _unpack_previous_release()
    with docker() as terminal:
        terminal.run("cd ../previous")
        visitors = start_with_compose(terminal)
        terminal.run(f"cp -p {{.,../checkout}}/deploy/container/.env; cd ../checkout\n{build}")
        new_image = terminal.run("docker image inspect --format '{{.Id}}' kvstore")
        _follow_procedure(terminal, visitors, blocks, running_images, new_image)
        terminal.run("dc run --rm access python -m services audit")
        terminal.run("dc exec backup kvstore backup --check /data/store; dc down --volumes")
    log(f"Compose: {len(visitors.orders)} orders during the upgrade, none lost, and the audit is clean")


def _pod_images(terminal: Terminal, *apps: str) -> set[str]:
    """Wait for terminating pods to exit, check that no other has crashed, and return the images of these apps."""
    terminal.run("is_settled() { ! k get pods --output json | grep deletionTimestamp; }; eventually is_settled")
    pods = json.loads(terminal.run("k get pods --output json"))["items"]
    for pod in pods:
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, pod["status"]
    return {pod["spec"]["containers"][0]["image"] for pod in pods if pod["metadata"]["labels"]["app"] in apps}


def _check_late_rollback_is_harmless(terminal: Terminal, visitors: Visitors) -> None:
    """Check that old pods refuse to start after the upgrade is finished, and that the new ones keep serving."""
    with visitors.buying():
        for name in ("users", "orders"):
            terminal.run(f"""k rollout undo deployment/{name}
                has_refused() {{ k logs --selector app={name} | grep 'a newer version'; }}
                eventually has_refused
                k rollout undo deployment/{name}
                k rollout status deployment/{name}""")
    assert not visitors.failures, "\n".join(visitors.failures)
    log("after finishing, the previous release refused to start, and the shop kept selling")


def upgrade_kubernetes() -> None:
    settings, publish_old = code_blocks("Kubernetes")
    publish_new, *blocks = code_blocks("Upgrade on Kubernetes")
    # Repeating the operator's edits in the new manifests takes the place of merging the release.
    edit_manifests = publish_old.splitlines()[-1]
    _unpack_previous_release()
    with docker() as terminal:
        publish = f"{settings}cd ../previous\n{publish_old}cd ../checkout\n{edit_manifests}\n{publish_new}"
        terminal.run(publish.replace("docker push", "docker image inspect"))
        terminal.run("docker save --output /cache/run/images.tar pause:1 $IMAGE")
        new_image = terminal.run("echo $IMAGE:$TAG")
    log("built the images of both releases")

    with kubernetes() as terminal:
        terminal.run(f"{settings}cd ../previous; export PYTHONPATH=$PWD")
        visitors = start_on_kubernetes(terminal, (RUN_DIR / "previous/docs/operate/deploy-kubernetes.md").read_text())
        terminal.run("kill $(pgrep --parent $!); wait")  # the port forwarding, which `k` runs in a subshell
        terminal.run("cp -a ca ../checkout; cd ../checkout; export PYTHONPATH=$PWD")
        _follow_procedure(terminal, visitors, blocks, lambda: _pod_images(terminal, *SERVICES), new_image)
        assert _pod_images(terminal, "kvstore", "backup", "console") == {new_image}
        terminal.run("python -m services audit; k exec backup-0 -- kvstore backup --check /data/store")
        assert not visitors.failures, "\n".join(visitors.failures)
        log(f"Kubernetes: {len(visitors.orders)} orders, none lost, no failed requests, and the audit is clean")
        _check_late_rollback_is_harmless(terminal, visitors)
