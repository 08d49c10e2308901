"""S3 endpoints and credentials, read from the same variables and files as AWS's tools."""

import configparser
import os
from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text


class S3Account(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 endpoint with credentials. ``ca`` is a PEM CA bundle; if empty, the system's CAs are trusted."""

    endpoint: str
    access_key: str
    secret_key: str
    region: str = "us-east-1"
    session_token: str = ""
    ca: str = ""

    def __repr__(self) -> str:
        return f"S3Account({self.endpoint}, {self.access_key})"


class S3Path(NamedTuple):
    """An object or prefix, written ``s3://BUCKET/KEY``."""

    bucket: str
    key: str = ""

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.key}"

    def below(self, name: str) -> "S3Path":
        """Return the path of ``name`` under this one, treating the key as a folder."""
        return S3Path(self.bucket, f"{self.key.removesuffix('/')}/{name}" if self.key else name)


def is_s3(text: str) -> bool:
    """Return whether the text starts with ``s3://``."""
    return text.startswith("s3://")


def parse_path(text: str) -> S3Path:
    """Parse ``s3://BUCKET/KEY``. Raises `ConfigError`."""
    bucket, _, key = text.removeprefix("s3://").partition("/")
    if not is_s3(text) or not bucket:
        raise ConfigError(f"{text!r} is not of the form s3://BUCKET/KEY")
    return S3Path(bucket, key)


def find_account(file: Path | None = None) -> S3Account:
    """Load an account from a file like ``~/.aws/credentials``, or else the user's AWS setup. Raises `ConfigError`."""
    if file is not None:
        found = _profile(file)
    else:
        found = {}
        for variable, name in (("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")):
            path = os.path.expanduser(os.environ.get(variable, f"~/.aws/{name}"))
            found |= _profile(Path(path)) if os.path.exists(path) else {}
        found |= {name[4:].lower(): value for name, value in os.environ.items() if name.startswith("AWS_") and value}
    if not {"access_key_id", "secret_access_key"} <= found.keys():
        raise ConfigError(
            f"{file} has no aws_access_key_id and aws_secret_access_key" if file else "no S3 credentials found",
            hint="set AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, as `plasma s3 user add` prints",
        )
    region = found.get("region") or found.get("default_region", "us-east-1")
    return S3Account(
        endpoint=found.get("endpoint_url_s3") or found.get("endpoint_url", f"https://s3.{region}.amazonaws.com"),
        access_key=found["access_key_id"],
        secret_key=found["secret_access_key"],
        region=region,
        session_token=found.get("session_token", ""),
        ca=_read(Path(found["ca_bundle"])) if "ca_bundle" in found else "",
    )


def _profile(file: Path) -> dict[str, str]:
    """Read the active profile, with ``aws_`` stripped from names. ``export AWS_...=...`` lines are accepted too."""
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    try:
        parser.read_string("[default]\n" + _read(file))
    except configparser.Error:
        raise ConfigError(f"{file} has a line that is not NAME = VALUE") from None
    name = os.environ.get("AWS_PROFILE", "default")
    lines = [line for section in (f"profile {name}", name) if section in parser for line in parser[section].items()]
    return {key.removeprefix("export ").removeprefix("aws_"): value.strip("'\"") for key, value in lines}


def _read(file: Path) -> str:
    try:
        return decode_text(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
