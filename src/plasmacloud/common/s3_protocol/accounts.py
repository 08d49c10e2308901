"""S3 endpoints and credentials, read from the same variables and files as AWS's tools."""

from pathlib import Path
from typing import NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError


class S3Account(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 endpoint with credentials. ``ca`` is a PEM CA bundle; if empty, the system's CAs are trusted."""

    endpoint: str
    access_key: str
    secret_key: str
    region: str = "us-east-1"
    session_token: str = ""
    ca: str = ""
    max_attempts: int = 10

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
    from plasmacloud.common.s3_protocol.aws_settings import read_settings

    return S3Account(**read_settings(file))
