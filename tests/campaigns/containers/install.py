"""Installs this checkout, and restarts, scales and repairs it while a customer buys."""

from __future__ import annotations

import json
import re
import time
from typing import Final

from tests.campaigns.containers.hosts import Terminal, docker, kubernetes
from tests.campaigns.containers.visitors import PASSWORD, Visitors
from tests.campaigns.deployed_shop import CUSTOMER
from tests.campaigns.drill.servers import DEPLOY_GUIDES, code_blocks

SERVICES: Final = ("users", "orders", "worker", "pages")
_TRAEFIK_TO_HTTPS: Final = (
    "k annotate service users orders pages traefik.ingress.kubernetes.io/service.serversscheme=https"
)
_INCREMENT_COMMAND: Final = (
    "python -c \"import redis; print('count', redis.from_url('rediss://jobs:$SECRET@{}:6379',"
    " ssl_ca_certs='/certs/ca.pem').incr('count'))\""
)


def log(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def open_shop(terminal: Terminal, create_admin: str, visitors: Visitors, users_exec: str, mail_dir: str) -> None:
    """Create the admin, pay for an order and check an email. `users_exec` runs a command in the user service."""
    terminal.run(f"{create_admin.strip()} --password-stdin <<< {PASSWORD}")
    visitors.pay_for_first_order(*code_blocks("The first order"))
    visitors.check_internal_paths_are_hidden()
    visitors.register(CUSTOMER)
    visitors.request_password_reset()
    terminal.run(f"eventually {users_exec} grep -r {visitors.url}/ {mail_dir}")
    log(f"paid for an order at {visitors.url}; emails link to that address")


def start_with_compose(terminal: Terminal) -> Visitors:
    start, create_admin, _ = code_blocks("Docker Compose")
    output = terminal.run(start)
    assert not re.search(r"Pulling|pull access denied", output), output
    assert set(terminal.run("docker inspect --format '{{.RestartCount}}' $(dc ps --all --quiet)").split()) == {"0"}
    log("Compose started without pulling an image or crashing")
    visitors = Visitors("localhost", 8443)
    open_shop(terminal, create_admin, visitors, "dc exec users", "/data/mail")
    return visitors


def start_on_kubernetes(terminal: Terminal, guides: str = DEPLOY_GUIDES) -> Visitors:
    terminal.run(*code_blocks("Start the store", guides))
    terminal.run("openssl req -x509 -newkey rsa:2048 -nodes -keyout proxy.key -out proxy.pem -subj /CN=$DOMAIN")
    start, create_admin = code_blocks("Start the shop", guides)
    terminal.run(start)
    terminal.run('curl() { command curl --silent --insecure --connect-to ::127.0.0.1: "$@"; }')  # to Traefik
    terminal.run(f"""is_refused() {{ curl https://$DOMAIN/ | grep 'this port speaks https'; }}
        eventually is_refused
        {_TRAEFIK_TO_HTTPS}
        for host in $DOMAIN {{users,orders}}.$DOMAIN; do eventually curl --fail https://$host/livez; done""")
    visitors = Visitors("shop.example", 443)
    terminal.run("in_users() { for pod in $(k get pods -l app=users -o name); do k exec $pod -- $@ && return; done; }")
    open_shop(terminal, create_admin, visitors, "in_users", "/tmp/mail")
    return visitors


def run_compose(terminal: Terminal) -> None:
    _, _, add_redis_key = code_blocks("Docker Compose")

    def start_times(exclude: str = "") -> set[str]:
        lines = terminal.run("docker inspect --format '{{.Name}} {{.State.StartedAt}}' $(dc ps --quiet)").splitlines()
        return {line for line in lines if not line.startswith(f"/shop-{exclude}-")}

    visitors = start_with_compose(terminal)

    terminal.run(f"SECRET=$({add_redis_key.strip()} --output json | jq -r .secret)")
    for count, gateway in enumerate(("redis", "redis-standby"), 1):
        assert f"count {count}" in terminal.run(f"dc run --rm access {_INCREMENT_COMMAND.format(gateway)}")
    terminal.run("curl --fail --silent --insecure https://localhost:7400/")

    changes = [(name, f"dc restart {name}") for name in (*SERVICES, "n1")]
    changes += [("worker", "dc up --detach --no-deps --scale worker=2 worker")]
    with visitors.buying():
        for name, command in changes:
            all_start_times, other_start_times = start_times(), start_times(exclude=name)
            terminal.run(command)
            assert start_times() != all_start_times, command
            assert start_times(exclude=name) == other_start_times, command
    terminal.run("dc exec backup kvstore backup --check /data/store; dc down --volumes")
    log(f"Compose: {len(visitors.orders)} orders during restarts, none lost, {len(visitors.failures)} retries")


def run_kubernetes(terminal: Terminal) -> None:
    def restart_counts(exclude: str = "") -> dict[str, int]:
        items = json.loads(terminal.run(f"k get pods --selector 'app!={exclude}' --output json"))["items"]
        return {pod["metadata"]["uid"]: pod["status"]["containerStatuses"][0]["restartCount"] for pod in items}

    def roll_out(kind: str, name: str, command: str, replicas: int) -> None:
        others = restart_counts(exclude=name)
        terminal.run(f"""{command}
            k rollout status {kind}/{name} --timeout 10m
            is_settled() {{ test "$(k get pods --selector app={name} --output name | wc -l)" = {replicas}; }}
            eventually is_settled
            k wait --for condition=Ready pods --selector app={name} --timeout 5m""")
        assert restart_counts(exclude=name) == others, command

    visitors = start_on_kubernetes(terminal)
    add_redis, switch = code_blocks("Redis gateways")
    (secret,) = re.findall(r"jobs:(.*?)@", terminal.run(add_redis))
    assert set(restart_counts().values()) == {0}
    pods = json.loads(terminal.run("k get pods --output json"))["items"]
    assert all(pod["spec"]["securityContext"]["runAsNonRoot"] for pod in pods)
    requests = [pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] for pod in pods]
    cpus = sum(int(request[:-1]) if request.endswith("m") else 1000 * int(request) for request in requests) / 1000
    assert f"{cpus} CPUs" in DEPLOY_GUIDES
    log(f"Kubernetes started {len(pods)} pods requesting {cpus} CPUs; none crashed")

    # kube-proxy updates a service's routes shortly after its pods change, and refuses connections until then.
    increment = f"""SECRET={secret}
        eventually k exec deployment/console -- python -c "import socket; socket.create_connection(('redis', 6379), 1)"
        k exec deployment/console -- {_INCREMENT_COMMAND.format("redis")}"""
    assert "count 1" in terminal.run(increment)
    terminal.run(f"{switch}k scale deployment/redis --replicas 0; k wait --for delete pods -l role=active --timeout 5m")
    assert "count 2" in terminal.run(increment)

    with visitors.buying():
        for name in SERVICES:
            roll_out("deployment", name, f"k scale deployment/{name} --replicas 3", 3)
            roll_out("deployment", name, f"k scale deployment/{name} --replicas 2", 2)
            roll_out("deployment", name, f"k rollout restart deployment/{name}", 2)
            log(f"scaled and restarted {name} without affecting other pods")
        (replace_disk,) = code_blocks("Replace a lost disk")
        roll_out("statefulset", "kvstore", f"{replace_disk.rstrip()} || exit", 3)  # `bash -e` ignores a broken && chain
        assert "3 of 3" in terminal.run("kvstore health")
        leader = terminal.run("kvstore status --output json | jq -r '.[0].status.leader'")
        roll_out("statefulset", "kvstore", f"k delete pod {leader}", 3)
        roll_out("statefulset", "kvstore", "k rollout restart statefulset/kvstore", 3)
        log("the store survived a lost disk, a deleted leader and a rolling restart")
    assert not visitors.failures, "\n".join(visitors.failures)
    terminal.run("k exec backup-0 -- kvstore backup --check /data/store")
    log(f"Kubernetes: {len(visitors.orders)} orders, none lost, no failed requests")


def install() -> None:
    settings, build = code_blocks("Kubernetes")
    with docker() as terminal:
        run_compose(terminal)
        terminal.run(settings + build.replace("docker push", "docker save --output /cache/run/images.tar pause:1"))
    with kubernetes() as terminal:
        terminal.run(settings)
        run_kubernetes(terminal)
