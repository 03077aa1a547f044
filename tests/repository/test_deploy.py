"""Tests that the files in deploy/ match the code's options, exit codes, metrics and URL paths.

Tests that need an external program are skipped if it is not installed.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import click
import pytest
import yaml
import yarl
from prometheus_client import CollectorRegistry

from bench.rig.cluster import free_ports, run_command, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.cli import main as exit_codes
from kvstore.protocol.model import NodeStatus, PeerStatus
from kvstore.server.listeners.native import NativeStats
from kvstore.server.telemetry.metrics import STATISTICS, create_registry
from kvstore.system.pauses import LoopPauses
from kvstore.system.timing.meters import Meter
from services.__main__ import main as services
from services.contracts.credit import REQUESTS_PATH
from services.contracts.events import INBOX_PATH
from services.contracts.users import ERASED_CONTACTS_PATH
from services.shared.events.delivery import delivery_metrics
from services.shared.incidents.metrics import IncidentGauge
from services.shared.serving.runner import SHUTDOWN_GRACE_S
from services.shared.telemetry.metrics import Metrics
from services.shared.work.metrics import WorkMetrics
from services.users.api.credit import rejection_metric
from tests.repository.deployment import DEPLOY, SECRETS, require_program
from tests.support.fakes.virtual_time import VirtualTime

UNITS = DEPLOY / "systemd"
ALERTS = DEPLOY / "prometheus" / "alerts.yaml"
PAGES = sorted(ROOT.glob("docs/operate/deploy*.md"))
MANIFESTS = sorted(DEPLOY.glob("kubernetes/**/*.yaml"))
COMPOSE = DEPLOY / "container" / "compose.yaml"


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command, assert that it succeeds, and return its stderr."""
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stderr


def kubernetes_specs(*kinds: str) -> dict[str, Any]:
    """Return the specifications of the Kubernetes objects of these kinds, by name."""
    documents = [doc for path in MANIFESTS for doc in yaml.safe_load_all(path.read_text()) if isinstance(doc, dict)]
    return {doc["metadata"]["name"]: doc["spec"] for doc in documents if doc["kind"] in kinds}


def alert_rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


# --- options and exit codes ------------------------------------------------------------------------------------------


def find_invocations(text: str) -> Iterator[tuple[list[str], set[str]]]:
    """Yield the command words and the options of each `kvstore` or `services` invocation in `text`."""
    text = re.sub(r"^\s*#.*|^Description=.*", "", text, flags=re.M)
    text = re.sub(r"\\\n\s*", " ", text)  # line continuations
    text = re.sub(r"\[([^][]*)\]", lambda match: re.sub(r",\s*", " ", match[1]), text)  # YAML lists
    text = (
        re.sub(r"\n +--", " --", text)
        .replace("-m services.admin", "-m services")
        .replace("-m services.", "-m services ")
    )
    for program, rest in re.findall(r"(kvstore|-m services) ([a-z%$][^\n;|#`]*)", text):
        words = rest.split()
        names = [word for word in words[:2] if re.fullmatch(r"[a-z-]+|[%$]\w+", word) and not word.startswith("-")]
        options = {word.strip("'\"").partition("=")[0] for word in words if re.match(r"['\"]?--[a-z]", word)}
        yield [program.removeprefix("-m "), *names], options


def resolve_commands(words: list[str]) -> list[click.Command]:
    """Return the commands that `words` may invoke. A shell variable can stand for several."""
    group: click.Group = exit_codes.cli if words[0] == "kvstore" else services
    names = {"$START": ["serve", "join"], "$start": ["serve", "join"], "$name": ["orders", "users"]}
    commands = []
    for name in names.get(words[1], [words[1]]):
        command = group.get_command(click.Context(group), name)
        assert command is not None, f"unknown command: {' '.join(words)}"
        if isinstance(command, click.Group) and (words[2:] == ["worker"] or not command.invoke_without_command):
            command = command.get_command(click.Context(command), words[2])
            assert command is not None, f"unknown command: {' '.join(words)}"
        commands.append(command)
    return commands


def option_names(command: click.Command) -> set[str]:
    return {"--help", *(option for param in command.params for option in (*param.opts, *param.secondary_opts))}


def command_sources() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each file that contains commands, rewriting options in .env files as commands."""
    for path in (*UNITS.glob("*.service"), *DEPLOY.glob("container/*"), *MANIFESTS, *PAGES):
        yield path.name, path.read_text()
    settings = {path.stem: path.read_text() for path in UNITS.glob("*.env")}
    for name, program in (
        ("node", "kvstore serve"),
        ("redis", "kvstore redis"),
        ("console", "kvstore console"),
        *((name, f"-m services {name}") for name in SECRETS),
    ):
        yield (
            f"{name}.env",
            settings[name].replace('OPTIONS="', f"{program} ").replace('START="', "kvstore ").replace('"', ""),
        )


def test_every_command_and_option_exists() -> None:
    invocations = [
        (name, words, options) for name, text in command_sources() for words, options in find_invocations(text)
    ]
    assert len(invocations) > 30
    for name, words, options in invocations:
        for command in resolve_commands(words):
            assert options <= option_names(command), f"{name}: {' '.join(words)}"


def test_services_have_peer_urls_and_require_second_factor() -> None:
    required = {"users": {"--orders-url"}, "orders": {"--users-url"}, "pages": {"--users-url", "--orders-url"}}
    invocations = [
        (words[1], options)
        for name, text in command_sources()
        for words, options in find_invocations(text)
        if len(words) == 2 and words[1] in required and name.endswith((".service", ".yaml"))
    ]
    assert len(invocations) == 3 * len(required)  # systemd, containers, Kubernetes
    assert all(required[service] <= options for service, options in invocations)
    assert not [path for path in DEPLOY.rglob("*.*") if path.is_file() and b"no-second-factor" in path.read_bytes()]


def test_node_that_refused_to_start_is_not_restarted() -> None:
    unit = (UNITS / "kvstore-node.service").read_text()
    usage = click.UsageError.exit_code
    assert f"RestartPreventExitStatus={exit_codes.REFUSED} {usage} {exit_codes.STARTUP}\n" in unit


def test_kubernetes_guide_can_correct_a_mistyped_domain(tmp_path: Path) -> None:
    page = (DEPLOY.parent / "docs/operate/deploy-kubernetes.md").read_text().partition("\n## ")[0]
    script = "\n".join(re.findall(r"^sed .*", page, re.MULTILINE))
    manifests = shutil.copytree(DEPLOY / "kubernetes", tmp_path / "deploy/kubernetes")
    for domain in ("", "myshop.exampel", "myshop.example", "myshop.example"):
        variables = f"IMAGE=registry.example/kvstore TAG=1 DOMAIN={domain}"
        subprocess.run(["bash", "-ec", f"{variables}\n{script}"], cwd=tmp_path, check=True)
    for path in manifests.glob("*/*.yaml"):
        original = (DEPLOY.parent / path.relative_to(tmp_path)).read_text()
        expected = re.sub("newTag: .*", 'newTag: "1"', original).replace("shop.example", "myshop.example")
        assert path.read_text() == expected


def test_no_deployment_forms_a_cluster_without_access_keys() -> None:
    """Nodes form a new cluster if all their disks are empty. `test_empty_disks.py` tests the variable itself."""
    variable = "KVSTORE_ADMIN_CERTIFICATE"
    assert f"\nEnvironment={variable}=admin\n" in (UNITS / "kvstore-node.service").read_text()
    assert " --admin-key " in (DEPLOY / "one-machine/kvstore-node.service.d/own-shop.conf").read_text()
    containers = yaml.safe_load(COMPOSE.read_text())["services"]
    assert [containers[name]["environment"].get(variable) for name in ("n1", "n2", "n3")] == ["admin"] * 3
    (node,) = kubernetes_specs("StatefulSet")["kvstore"]["template"]["spec"]["containers"]
    assert {"name": variable, "value": "admin"} in node["env"]


def test_stop_timeouts_allow_graceful_shutdown() -> None:
    texts = [path.read_text() for path in (*UNITS.glob("*.service"), *UNITS.glob("*/*.conf"), COMPOSE, *MANIFESTS)]
    timeouts = re.findall(
        r"(?:TimeoutStopSec=|stop_grace_period: |terminationGracePeriodSeconds: ?\D*)(\d+)", "\n".join(texts)
    )
    assert len(timeouts) >= 4
    # Requests get SHUTDOWN_GRACE_S to finish. The extra 10 s cover the 5 s that a multi-process service needs.
    assert min(map(int, timeouts)) >= SHUTDOWN_GRACE_S + 10


# --- units, containers, manifests ------------------------------------------------------------------------------------


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    analyze = require_program("systemd-analyze", "systemd")
    shutil.copytree(UNITS, tmp_path / "etc/systemd/system")
    units = {path.name: path.read_text() for path in UNITS.iterdir() if path.suffix in (".service", ".timer")}
    # systemd-analyze requires sysinit.target and the units' executables to exist.
    (tmp_path / "etc/systemd/system/sysinit.target").write_text("[Unit]\n")
    for path in re.findall(r"^ExecStart=/(\S+)", "\n".join(units.values()), re.M):
        program = tmp_path / path
        program.parent.mkdir(parents=True, exist_ok=True)
        program.touch(mode=0o755)
    assert run(analyze, "verify", "--man=no", f"--root={tmp_path}", *units, cwd=tmp_path) == ""
    for unit in units:
        if unit.endswith(".service"):  # a threshold of 30 means an exposure score of 3.0
            run(analyze, "security", f"--root={tmp_path}", "--offline=true", "--threshold=30", unit, cwd=tmp_path)


@pytest.mark.parametrize("name", SECRETS)
def test_each_program_has_its_own_user_ports_and_secrets(name: str) -> None:
    unit, settings = ((UNITS / file).read_text() for file in (f"kvstore-shop-{name}.service", f"{name}.env"))
    assert f"User=shop-{name}\nEnvironmentFile=/etc/kvstore/{name}.env\n" in unit
    assert f"u shop-{name} " in (UNITS / "sysusers.conf").read_text()
    assert re.findall(r"SocketBindAllow=(\d+)", unit) == re.findall(r"-port (\d+)", unit)
    non_secrets = {"KVSTORE_URL", "OPTIONS", *(["SHOP_URL"] if name == "orders" else [])}
    assert set(re.findall(r"^(\w+)=", settings, re.M)) == non_secrets | SECRETS[name]
    assert re.findall(r"certificate=\S+/(\w+).pem", settings) == [name]

    compose = COMPOSE.read_text()
    granted = {secret for secret, names in re.findall(r"^ +secret ([A-Z_]+) (.*)", compose, re.M) if name in names}
    assert granted == SECRETS[name]
    volumes = yaml.safe_load(compose)["services"][name]["volumes"]
    mounts = {volume if isinstance(volume, str) else volume["volume"]["subpath"] for volume in volumes}
    assert mounts == {f"for/{name}", f"secrets/{name}", f"{name}:/data"}


def test_network_policies_admit_only_the_pods_that_need_access() -> None:
    """The containers campaign cannot check this, because its network plugin does not enforce policies."""

    def names(selector: Any) -> list[str]:
        if "matchExpressions" in selector:
            return list(selector["matchExpressions"][0]["values"])
        return [value if label == "app" else label for label, value in selector["matchLabels"].items()]

    callers = {
        names(policy["podSelector"])[0]: {
            name
            for rule in policy["ingress"]
            for source in rule["from"]
            if "podSelector" in source
            for name in names(source["podSelector"])
        }
        for policy in kubernetes_specs("NetworkPolicy").values()
    }
    assert callers == {
        "kvstore": {*callers, "kvstore-client"},
        "users": {"orders", "worker", "pages"},
        "orders": {"users", "pages"},
        "redis": {"redis-client"},
        **{name: set() for name in ("worker", "pages", "backup", "console")},
    }
    assert set(callers) == set(kubernetes_specs("Deployment", "StatefulSet"))


def test_pods_share_no_secret() -> None:
    for name, spec in kubernetes_specs("Deployment", "StatefulSet").items():
        secrets = re.findall(r'"(?:secretName|secret(?:Key)?Ref": \{[^}]*"name)": "([\w-]+)', json.dumps(spec))
        assert len(secrets) >= 2
        prefixes = ("worker", "orders") if name == "worker" else name  # the worker belongs to the order service
        assert all(secret.startswith(prefixes) for secret in secrets), secrets


@pytest.mark.parametrize("name", ["users", "orders", "pages"])
def test_pods_accept_and_use_only_https(name: str) -> None:
    (container,) = kubernetes_specs("Deployment")[name]["template"]["spec"]["containers"]
    options = dict(itertools.pairwise(container["command"]))
    for peer in {"users", "orders"} - {name}:
        assert options[f"--{peer}-url"] == f"https://{peer}"
        assert {"name": "https", "port": 443, "targetPort": "http"} in kubernetes_specs("Service")[peer]["ports"]
    assert options["--certificate"] == f"/certs/{name}-server.pem"
    assert "--insecure" not in container["command"]
    assert {container[probe]["httpGet"]["scheme"] for probe in ("livenessProbe", "readinessProbe")} == {"HTTPS"}
    assert {"name": "SSL_CERT_FILE", "value": "/certs/ca.pem"} in container["env"]


def test_storefront_stays_ready_without_order_service() -> None:
    deployment = next(yaml.safe_load_all((DEPLOY / "kubernetes/pages/pages.yaml").read_text()))
    (pages,) = deployment["spec"]["template"]["spec"]["containers"]
    assert pages["livenessProbe"]["httpGet"]["path"] == "/livez"
    assert pages["readinessProbe"]["httpGet"]["path"] == "/readyz?exclude=orders"
    assert yaml.safe_load(COMPOSE.read_text())["services"]["pages"]["healthcheck"]["test"][-1].endswith(
        "exclude=orders"
    )


async def test_nginx_routes_by_host_name_and_hides_internal_paths(tmp_path: Path) -> None:
    """nginx also stands in for the services, each of which responds with its name."""
    nginx = require_program("nginx", "nginx")
    for words in (["init"], ["server", "proxy"], ["server", "metrics"]):
        code, _, error = await run_command("certs", *words, "--certs", str(tmp_path))
        assert code == 0, error
    text = "".join(path.read_text() for path in DEPLOY.glob("nginx/*.conf")).replace("/etc/nginx/certs", str(tmp_path))
    text = text.replace("/var/log/nginx", str(tmp_path)).replace("/var/lib/nginx", str(tmp_path))
    for name in ("users", "orders", "pages"):
        port = re.findall(r"--port (\d+)", (UNITS / f"kvstore-shop-{name}.service").read_text())[0]
        text += f"server {{ listen 127.0.0.1:{port}; return 200 {name}; }}\n"
    text = re.sub(r"listen \[::\].*", "", text).replace("listen 127.0.0.1:", "listen ")
    shipped_ports = re.findall(r"listen (\d+)", text)
    ports = dict(zip(shipped_ports, free_ports(len(shipped_ports)), strict=True))
    text = re.sub(
        r"(listen |server 127.0.0.1:)(\d+)", lambda match: f"{match[1].split()[0]} 127.0.0.1:{ports[match[2]]}", text
    )
    text += "".join(f"{kind}_temp_path {tmp_path};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    settings = tmp_path / "nginx.conf"
    settings.write_text(
        f"daemon off; master_process off; user root; pid {tmp_path}/pid; events {{}} http {{ access_log off; {text} }}"
    )
    process = await asyncio.create_subprocess_exec(nginx, "-c", settings, "-e", "stderr")

    async def is_listening() -> bool:
        assert process.returncode is None, "nginx rejected the configuration"
        return (tmp_path / "pid").exists()

    async def post(host: str, path: str) -> str | int:
        url = yarl.URL(f"https://127.0.0.1:{ports['443']}{path}", encoded=True)
        async with aiohttp.ClientSession() as session, session.post(url, headers={"Host": host}, ssl=False) as reply:
            return await reply.text() if reply.ok else reply.status

    try:
        await until(is_listening, PATIENCE_S, "nginx to listen")
        for host, name in (
            ("users.shop.example", "users"),
            ("orders.shop.example", "orders"),
            ("shop.example", "pages"),
        ):
            assert await post(host, "/v1/events") == name
        for path in (INBOX_PATH, f"/{INBOX_PATH}?x", INBOX_PATH.replace("-", "%2d"), f"/v1/..{INBOX_PATH}"):
            assert await post("orders.shop.example", path) == 404
        assert await post("users.shop.example", REQUESTS_PATH) == 404
        assert await post("users.shop.example", ERASED_CONTACTS_PATH) == 404
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


# --- metrics ---------------------------------------------------------------------------------------------------------


class FakeNode:
    """A node that reports a value for every metric."""

    leader_changes = 1

    def __init__(self) -> None:
        sizes = dict.fromkeys(("records_bytes", "history_bytes", "sessions", "leases", "compacted_revision"), 1)
        self.reporter = self
        self.components = SimpleNamespace(
            batcher=SimpleNamespace(proposed_entries=1, proposed_requests=1),
            watches=SimpleNamespace(count=1, lagging=1),
            machine=SimpleNamespace(describe=lambda _digest: sizes),
        )

    def status(self) -> NodeStatus:
        return NodeStatus("n1", "c", "leader", "n1", "", 1, 1, 1, 1, 1, 1, (), (PeerStatus("n2", True, 1),))

    def queue_lengths(self) -> dict[str, int]:
        return {"writes": 0}

    def has_started(self) -> bool:
        return True

    def latency_histograms(self) -> dict[str, Meter]:
        return {"commit": Meter(), "fsync": Meter(), "apply": Meter()}

    def time_by_key(self) -> dict[str, tuple[float, float]]:
        return {"shop": (3.0, 1.0)}

    def statistics(self) -> dict[str, float]:
        return dict.fromkeys(STATISTICS, 1)

    def certificate_expires_in_s(self) -> float:
        return 1.0

    def listener_stats(self) -> NativeStats:
        counts: dict[str, Any] = dict.fromkeys(NativeStats.__struct_fields__, 1)
        return NativeStats(**counts | {"invalid_input": (("malformed_frame", 1),), "responses": (("get", "ok", 1),)})


def known_metrics() -> dict[str, set[str]]:
    """Return each metric's label names, including those that Prometheus adds."""
    shop = CollectorRegistry()
    web = Metrics(shop)
    web.record_start()
    web.record_end("GET", "/", 200, 0.0)
    WorkMetrics(shop, ["pay"], ["code"])
    deliveries, lag = delivery_metrics(shop)
    deliveries.labels("orders", "delivered")
    lag.labels("orders")
    IncidentGauge(shop)
    shop.register(rejection_metric())
    metrics: dict[str, set[str]] = {"up": set()}
    for registry in (create_registry(cast(Any, FakeNode()), LoopPauses(VirtualTime(), VirtualTime())), shop):
        for family in registry.collect():
            for sample in family.samples:
                metrics.setdefault(sample.name, set()).update(sample.labels)
    return {name: {*labels, "job", "instance", "service", "cluster"} for name, labels in metrics.items()}


def check_query(query: str, known: dict[str, set[str]]) -> set[str]:
    """Check that the metrics and labels in `query` exist, and return the metric names."""
    selectors = " ".join(re.findall(r"\{([^}]*)\}", query))
    labels = set(re.findall(r"(\w+) *(?:=~|!=|!~|=)", selectors))
    for group in re.findall(r"\b(?:by|without|on) *\(([^)]*)\)", query):
        labels |= set(re.findall(r"\w+", group))
    stripped_query = re.sub(r"\{[^}]*\}|\[[^]]*\]|\b(?:by|without|on) *\([^)]*\)", " ", query)
    names = set(re.findall(r"\b[a-z]\w*\b(?! *\()", stripped_query)) - {"and", "or", "unless"}
    assert names, query
    assert names <= set(known), query
    assert labels <= set().union(*(known[name] for name in names)), query
    return names


def panel_queries(panels: Iterable[dict[str, Any]]) -> list[str]:
    return [target["expr"] for panel in panels for target in panel.get("targets", ())]


async def test_alerts_and_dashboard_use_metrics_that_exist() -> None:
    known = known_metrics()
    (dashboard,) = (json.loads(path.read_text()) for path in DEPLOY.glob("grafana/*.json"))
    queries = panel_queries(dashboard["panels"])
    assert len(queries) >= 20
    for query in (*queries, *(rule["expr"] for rule in alert_rules())):
        check_query(query, known)


def test_dashboard_panels_fit_the_grid_without_overlap() -> None:
    (dashboard,) = (json.loads(path.read_text()) for path in DEPLOY.glob("grafana/*.json"))
    occupied: set[tuple[int, int]] = set()
    for panel in dashboard["panels"]:
        box = panel["gridPos"]
        cells = {(box["x"] + x, box["y"] + y) for x in range(box["w"]) for y in range(box["h"])}
        assert not cells & occupied
        assert max(x for x, _ in cells) < 24
        occupied |= cells


async def test_each_documented_alarm_has_an_alert() -> None:
    page = (ROOT / "docs/operate/operations.md").read_text()
    table = page.partition("| alarm or metric |")[2].partition("\n\n")[0]
    alarms = {"kvstore_alarm", *re.findall(r"`(kvstore_\w+)", table)}
    assert len(alarms) >= 8
    known = known_metrics()
    assert alarms <= set().union(*(check_query(rule["expr"], known) for rule in alert_rules()))


def test_runbook_index_lists_each_alert() -> None:
    page = (ROOT / "docs/operate/operations.md").read_text()
    index = page.partition("\n## Alarms\n")[2].partition("\n## ")[0]
    assert set(re.findall(r"`((?:Kvstore|Shop)\w+)`", index)) == {rule["alert"] for rule in alert_rules()}


def test_each_alert_is_tested_both_silent_and_firing() -> None:
    cases = yaml.safe_load((DEPLOY / "prometheus/alerts_test.yaml").read_text())["tests"]
    firing = {check["alertname"] for case in cases for check in case["alert_rule_test"] if check.get("exp_alerts")}
    silent = {check["alertname"] for case in cases for check in case["alert_rule_test"] if not check.get("exp_alerts")}
    assert firing == silent == {rule["alert"] for rule in alert_rules()}


def test_alert_rule_tests_pass() -> None:
    run(require_program("promtool", "prometheus"), "test", "rules", "alerts_test.yaml", cwd=ALERTS.parent)


@pytest.mark.parametrize("name", ["backup", "redis"])
def test_backup_and_gateway_pin_their_cluster_id(name: str) -> None:
    """Otherwise backups of a new, empty cluster would displace the last good ones."""
    assert f"cluster_file=/var/lib/kvstore-{name}/" in (UNITS / f"{name}.env").read_text()
    assert f"StateDirectory=kvstore-{name}\n" in (UNITS / f"kvstore-{name}.service").read_text()


def test_follower_sees_the_removed_recipient_setting() -> None:
    """It then refuses to write plaintext. Compose passes on only the variables that its file lists."""
    assert "EnvironmentFile=/etc/kvstore/backup.env\n" in (UNITS / "kvstore-backup.service").read_text()
    [container] = kubernetes_specs("StatefulSet")["backup"]["template"]["spec"]["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "backup"}}]
    environment = yaml.safe_load(COMPOSE.read_text())["services"]["backup"]["environment"]
    assert environment["RECIPIENT"] == "${BACKUP_RECIPIENT:-}"
