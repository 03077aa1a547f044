"""Tests of port allocation."""

from tests.support.rig.cluster import free_ports


def test_consecutive_calls_return_different_ports() -> None:
    ports = [port for _ in range(10) for port in free_ports(50)]
    assert len(set(ports)) == len(ports)
