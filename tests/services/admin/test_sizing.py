"""The installer sizes each service's process count to the machine, unless the owner overrides it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import kvstore
from services.admin.own_shop import sizing
from services.admin.own_shop.server import build_environments
from tests.services.pages.presentation.overlays import write_files


def service_options(**settings: str) -> tuple[str, str]:
    environments = build_environments({"SHOP_URL": "https://a.example", **settings})
    return environments["pages"]["OPTIONS"].removeprefix("--public-url https://a.example "), environments["orders"][
        "OPTIONS"
    ].strip()


@pytest.mark.parametrize(
    ("cores", "memory_gib", "limits", "pages", "orders"),
    [
        (1, 0.4, {}, 1, 1),
        (2, 3.8, {}, 1, 1),
        (8, 15.6, {"cpu.max": "max 100000\n", "memory.max": "max\n"}, 4, 3),
        (8, 1.9, {}, 1, 1),
        (64, 256, {"cpu.max": "350000 100000\n"}, 2, 1),
        (64, 256, {"cpu.max": "max 100000\n", "slice/memory.max": f"{6 * 2**30}\n"}, 3, 2),
        (64, 256, {"cpuset.cpus.effective": "0-4,8\n"}, 3, 2),
        (256, 1024, {}, 64, 64),
    ],
)
def test_default_process_counts_depend_on_cpu_and_memory(
    cores: int, memory_gib: float, limits: dict[str, str], pages: int, orders: int,
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setattr(os, "cpu_count", lambda: cores)
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": int(memory_gib * 2**18), "SC_PAGE_SIZE": 4096}.get)
    monkeypatch.setattr(sizing, "_CGROUPS", (write_files(tmp_path, limits), tmp_path / "slice"))
    assert service_options() == (f"--workers {pages}", f"--workers {orders}")


def test_explicit_process_counts_preserve_other_options() -> None:
    result = service_options(PAGES_PROCESSES="7", ORDERS_PROCESSES="5", OPTIONS="--log-level debug")
    assert result == ("--workers 7", "--workers 5 --log-level debug")


@pytest.mark.parametrize("value", ["0", "65", "two", "2 --insecure", "²"])
def test_invalid_process_count_is_rejected(value: str) -> None:
    with pytest.raises(kvstore.StartupError, match="PAGES_PROCESSES must be a number from 1 to 64"):
        service_options(PAGES_PROCESSES=value)


def test_node_receives_only_a_valid_quota() -> None:
    assert sizing.node_variables({"KVSTORE_QUOTA": "32GiB", "MAIL_URL": "secret"}) == {"KVSTORE_QUOTA": "32GiB"}
    assert sizing.node_variables({}) == {}
    for quota in ("32", "32GB"):
        with pytest.raises(kvstore.StartupError, match="such as '32GiB'"):
            sizing.node_variables({"KVSTORE_QUOTA": quota})
