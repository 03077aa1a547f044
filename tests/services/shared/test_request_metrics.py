from __future__ import annotations

import time

from services.shared.telemetry.metrics import Metrics


def test_request_is_in_flight_until_its_latency_is_recorded() -> None:
    metrics = Metrics()
    sample = metrics.registry.get_sample_value
    for _ in range(3):
        metrics.record_start()
    for _ in range(2):
        metrics.record_end("GET", "/v1/orders/{id}", 200, time.perf_counter() - 3)
    labels = {"method": "GET", "path": "/v1/orders/{id}", "status": "200"}
    assert sample("http_requests_in_flight") == 1
    assert sample("http_request_seconds_count", labels) == 2
    assert sample("http_request_seconds_bucket", {**labels, "le": "2.0"}) == 0
    assert sample("http_request_seconds_sum", labels) >= 6


def test_requests_without_a_route_share_one_series() -> None:
    metrics = Metrics()
    for method in ("GET", "PATCH"):
        metrics.record_start()
        metrics.record_end(method, None, 404, time.perf_counter())
    assert b'http_request_seconds_count{method="",path="(none)",status="404"} 2.0' in metrics.text()
