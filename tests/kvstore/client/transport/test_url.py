from __future__ import annotations

from pathlib import Path

import pytest
from rich.pretty import pretty_repr

import kvstore
from kvstore import Refused, StartupError
from kvstore.client.transport.url import URL_VARIABLES, Credentials, parse_cluster


@pytest.mark.parametrize(
    "text", ["10.0.0.1:7421,[::1]:2", " kvstore://10.0.0.1:7421,[::1]:2 ", "kvstore://10.0.0.1:7421,[::1]:2/"]
)
def test_url_and_address_list_are_equivalent(text: str) -> None:
    assert parse_cluster(text).addresses == ("10.0.0.1:7421", "[::1]:2")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kvstore://", "invalid URL"),
        ("kvstore://host", "host:port"),
        ("http://10.0.0.1:7421", "a URL: kvstore://"),
        ("kvstore://10.0.0.1:7421?colour=red", "unknown parameter 'colour'"),
    ],
)
def test_malformed_url_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        kvstore.connect(text)


@pytest.mark.parametrize(
    "text",
    [
        "shop:hush@10.0.0.1:7421",
        "kvstore:/shop:hush@10.0.0.1:7421",
        "kvstore://shop:hush,hush@10.0.0.1:7421?",
        "kvstore://10.0.0.1:7421?colour=hush",
        "kvstore://shop:a?hush=b@10.0.0.1:7421",
        "kvstore://shop:1234?hush@10.0.0.1:7421",
    ],
)
def test_parse_error_does_not_leak_secret(text: str) -> None:
    with pytest.raises(ValueError) as caught:
        parse_cluster(text)
    assert "hush" not in str(caught.value)


def parse_credentials(url: str) -> Credentials:
    """Return a URL's credentials, with any secret file replaced by its current secret."""
    credentials = parse_cluster(url).credentials
    assert credentials is not None
    return Credentials(credentials.name, credentials.current_secret, credentials.loopback_only)


def test_url_variable_takes_precedence_over_endpoints_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable, port in zip(URL_VARIABLES, (1, 2), strict=True):
        monkeypatch.setenv(variable, f"127.0.0.1:{port}")
    assert parse_cluster(None).addresses == ("127.0.0.1:1",)
    monkeypatch.setenv(URL_VARIABLES[0], "")
    assert parse_cluster(None).addresses == ("127.0.0.1:2",)


SECRET = "hush-" * 8


def test_credentials_are_read_from_url_or_secret_file(tmp_path: Path) -> None:
    cluster = parse_cluster(f"kvstore://shop:{SECRET}@10.0.0.1:7421,10.0.0.2:7421")
    assert cluster.addresses == ("10.0.0.1:7421", "10.0.0.2:7421")
    assert cluster.credentials == Credentials("shop", SECRET, loopback_only=True)
    assert cluster == parse_cluster(cluster.url(cluster.credentials))
    assert "hush" not in repr(cluster) + pretty_repr(cluster)
    file = tmp_path / "secret"
    file.write_text(f"{SECRET}\n")
    file.chmod(0o600)
    assert parse_credentials(f"kvstore://shop@10.0.0.1:7421?secret_file={file}") == cluster.credentials
    file.write_text(f"shop:{SECRET}\n")
    for url in (f"kvstore://10.0.0.1:7421?secret_file={file}", f"kvstore://shop@10.0.0.1:7421?secret_file={file}"):
        assert parse_credentials(url) == cluster.credentials
    with pytest.raises(ValueError, match="different access keys"):
        parse_cluster(f"kvstore://mail@10.0.0.1:7421?secret_file={file}")
    file.write_text(f"KVSTORE_URL=kvstore://shop:{SECRET}@10.0.0.1:7421,10.0.0.2:7421\n")
    with pytest.raises(ValueError, match="one line with NAME:SECRET"):
        parse_cluster(f"kvstore://shop@10.0.0.1:7421?secret_file={file}")
    file.write_text(f"shop:{SECRET}\n")
    file.chmod(0o604)
    with pytest.raises(StartupError, match="chmod 600"):
        parse_cluster(f"kvstore://shop@10.0.0.1:7421?secret_file={file}")
    file.chmod(0o600)
    file.write_text("a" * 4097)
    with pytest.raises(ValueError, match="more than 4,096 bytes"):
        parse_cluster(f"kvstore://shop@10.0.0.1:7421?secret_file={file}")


def test_access_key_may_have_a_byte_order_mark(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_text(f"shop:{SECRET}\r\n", encoding="utf-8-sig")
    file_url = f"kvstore://10.0.0.1:7421?secret_file={file}"
    for url in (file_url, f"\ufeff{file_url}", f"kvstore://shop:\ufeff{SECRET}@10.0.0.1:7421"):
        assert parse_credentials(url) == Credentials("shop", SECRET, loopback_only=True)
    file.write_text(f"shop:{SECRET}", encoding="utf-16")
    with pytest.raises(ValueError, match="is not UTF-8 text: save it as UTF-8"):
        parse_cluster(file_url)


async def test_secret_is_not_sent_to_remote_host_without_tls() -> None:
    url = f"kvstore://shop:{SECRET}@10.0.0.1:7421"
    async with kvstore.connect(url) as kv:
        with pytest.raises(Refused, match="would be sent unencrypted") as caught:
            await kv.get(b"a")
        assert caught.value.code == "tls_required"
        assert "hush" not in str(caught.value)
    for allowed_url in (f"{url}?ca=ca.pem", f"{url}?insecure=yes"):
        credentials = parse_cluster(allowed_url).credentials
        assert credentials is not None
        assert not credentials.loopback_only


@pytest.mark.parametrize(
    "text",
    [
        f"shop:{SECRET}",
        f"kvstore://10.0.0.1:7421?{SECRET}",
        f"kvstore://shop:{SECRET}",
        f"kvstore://shop:{SECRET}@",
        f"kvstore://shop:{SECRET}@host",
        f"kvstore://shop:{SECRET}!@10.0.0.1:7421",
        f"kvstore://:{SECRET}@10.0.0.1:7421",
        f"kvstore://shop:{SECRET}@10.0.0.1:7421?secret_file=f",
        f"kvstore://{SECRET * 3}@10.0.0.1:7421",
        "kvstore://shop:hush@10.0.0.1:7421",
        "kvstore://shop@10.0.0.1:7421",
        "kvstore://shop@10.0.0.1:7421?secret_file=/nowhere",
    ],
)
def test_malformed_access_key_is_rejected_without_leaking_secret(text: str) -> None:
    with pytest.raises(ValueError) as caught:
        kvstore.connect(text)
    assert "hush" not in str(caught.value)


def test_secret_on_command_line_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"kvstore://shop:{SECRET}@10.0.0.1:7421"
    monkeypatch.setattr("sys.argv", ["program", f"--endpoints={url}"])
    with pytest.raises(ValueError, match="every user of this machine can read it"):
        kvstore.connect(url)


def test_tilde_is_expanded_in_secret_file_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shells do not expand `~` inside a URL."""
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(SECRET)
    assert parse_credentials("kvstore://shop@10.0.0.1:7421?ca=~/ca.pem&secret_file=~/secret") == Credentials(
        "shop", SECRET
    )


def test_rewritten_secret_file_takes_effect_immediately(tmp_path: Path) -> None:
    """`access rotate --finish` disconnects clients immediately, and a stale secret would then fail every call."""
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_text(f"shop:{'a' * 32}\n")
    credentials = parse_cluster(f"kvstore://127.0.0.1:1?secret_file={file}").credentials
    assert credentials is not None
    file.write_text(f"shop:{'b' * 33}\n")
    assert credentials.current_secret == "b" * 33
