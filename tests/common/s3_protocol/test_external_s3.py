"""Settings, retries and proxies for S3 services outside the cluster."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.http_api.http_client import fetch, parse_url, proxy_for
from plasmacloud.common.s3_protocol import client
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path, find_account
from support.wait import DEADLINE_S

KEYS = "aws_access_key_id = a\naws_secret_access_key = s\n"
URL = "http://127.0.0.1:9"
HERE = f"endpoint_url = {URL}\n"
PROCESS = """credential_process = echo '{"Version":1,"AccessKeyId":"a","SecretAccessKey":"s"}'\n"""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith(("AWS_", "S3_")) or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return tmp_path / "config"


@pytest.mark.parametrize("text", [KEYS + HERE, f"{KEYS}services = own\n[services own]\ns3 =\n  {HERE}", HERE + PROCESS])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_aws_cli_config_files_are_read(config: Path, text: str, encoding: str) -> None:
    config.write_text(f"[default]\n{text}", encoding, newline="\r\n")
    assert find_account(config) == S3Account(endpoint=URL, access_key="a", secret_key="s")
    if encoding == "utf-8":  # The AWS CLI reads its own files in no other encoding.
        assert find_account() == find_account(config)


def test_environment_variables_override_the_default_file_but_not_an_explicit_one(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text(f"[default]\n{KEYS}{HERE}region = us-west-2\naws_session_token = old\n")
    for name, value in {"DEFAULT_REGION": "eu-west-1", "ACCESS_KEY_ID": "b", "SECRET_ACCESS_KEY": "t"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    found, named = find_account(), find_account(config)
    assert (found.region, found.access_key, found.session_token) == ("eu-west-1", "b", "")
    assert (named.region, named.access_key, named.session_token) == ("us-west-2", "a", "old")


@pytest.mark.parametrize(
    "text",
    [
        f"# site B\n{HERE}{KEYS}",
        f"export AWS_ENDPOINT_URL={URL}\nexport AWS_ACCESS_KEY_ID=a\nexport AWS_SECRET_ACCESS_KEY='s'\n",
    ],
)
def test_a_named_file_may_have_the_lines_of_one_profile_or_the_output_of_user_create(config: Path, text: str) -> None:
    config.write_text(text)
    assert find_account(config) == S3Account(endpoint=URL, access_key="a", secret_key="s")


@pytest.mark.parametrize(
    "line", ["host_base = s3.example\n", f"endpoint = {URL}\n", f"s3 =\n  {HERE}", "endpoint_url =\n", HERE + HERE]
)
def test_an_unrecognized_endpoint_setting_does_not_fall_back_to_aws(config: Path, line: str) -> None:
    config.write_text(f"[default]\n{KEYS}region = eu-west-1\n{line}")
    for file in (None, config):
        with pytest.raises(ConfigError):
            find_account(file)


@pytest.mark.parametrize("line", [HERE, f"export ENDPOINT={URL}", f"export AWS_ENDPOINT={URL}", "export 'AWS_"])
def test_an_unrecognized_exported_endpoint_does_not_fall_back_to_aws(config: Path, line: str) -> None:
    config.write_text(f"export AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=s AWS_REGION=eu-west-1\n{line}")
    with pytest.raises(ConfigError):
        find_account(config)


@pytest.mark.parametrize(
    ("status", "code", "retried"),
    [
        (200, "InternalError", True),
        (400, "RequestTimeout", True),
        (429, "TooManyRequests", True),
        (503, "SlowDown", True),
        (403, "AccessDenied", False),
    ],
)
def test_transient_failures_are_retried(monkeypatch: pytest.MonkeyPatch, status: int, code: str, retried: bool) -> None:
    monkeypatch.setattr(client, "_backoff_s", lambda _attempt: 0)
    monkeypatch.setattr(client, "_PART_BYTES", 4)
    completions = []

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.method == "POST" and "uploadId" in request.query:
            completions.append(1)
            if len(completions) < 6:
                return web.Response(status=status, text=f"<Error><Code>{code}</Code></Error>")
        return web.Response(text="<Result><UploadId>u</UploadId></Result>")

    async def data() -> AsyncIterator[bytes]:
        yield b"two parts"

    async def upload() -> bool:
        async with RawTestServer(answer) as server:
            account = S3Account(endpoint=f"http://127.0.0.1:{server.port}", access_key="a", secret_key="s")
            async with client.S3Client(account) as s3:
                try:
                    await s3.upload(S3Path("bucket", "key"), data(), 9)
                except client.S3Failed:
                    return False
        return True

    assert (asyncio.run(upload()), len(completions)) == ((True, 6) if retried else (False, 1))


def test_external_requests_use_the_proxy(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def echo(request: web.BaseRequest) -> web.Response:
        return web.Response(text=request.host)

    async def ask() -> tuple[bytes, bytes]:
        async with RawTestServer(echo) as proxy:
            monkeypatch.setenv("HTTP_PROXY", f"127.0.0.1:{proxy.port}")
            url = parse_url("http://service.invalid/")
            assert proxy_for(url), "the request must not leave this test"
            async with client.S3Client(S3Account(endpoint=url.text, access_key="a", secret_key="s")) as s3:
                return (await fetch("GET", url, timeout_s=DEADLINE_S, external=True)).body, await s3.ask(
                    "GET", S3Path("b")
                )

    assert asyncio.run(ask()) == (b"service.invalid", b"service.invalid")
    monkeypatch.setenv("HTTPS_PROXY", URL)
    monkeypatch.setenv("NO_PROXY", ".inside.invalid")
    hosts = ("service.invalid", "a.inside.invalid", "127.0.0.1")
    assert [proxy_for(parse_url(f"https://{host}")) for host in hosts] == [URL, None, None]
