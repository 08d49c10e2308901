"""Resolution of an S3 endpoint and its credentials by botocore, so that they are the ones that the AWS CLI finds.

There are two differences. The instance metadata service is never asked. And where a setting looks like an endpoint that
botocore would ignore, the settings are refused, so that data and keys are not sent to Amazon by mistake.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import botocore.session
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.credentials import EnvProvider
from botocore.exceptions import BotoCoreError, ClientError

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import expand_path, read_text_file

_EXPORT: Final = re.compile(r"^\s*export\s", re.MULTILINE)
_OPENS_WITH_SECTION: Final = re.compile(r"(\s*+[#;].*+)*+\s*+\[")
_LIKE_ENDPOINT: Final = re.compile(r"(aws_)?(s3_)?(end_?point(_?url)?(_s3)?|host(_base)?|url|server)")
_KEYS_HINT: Final = (
    "set AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, as `plasma s3 user create` prints"
)


def read_settings(file: Path | None) -> dict[str, Any]:
    """Return the fields of an `S3Account`. With ``file``, no other file or variable counts. Raises `ConfigError`.

    That file is an AWS config or credentials file, the lines of one profile, or what `plasma s3 user create` prints.
    """
    caught = (BotoCoreError, ClientError, ValueError, OSError)
    if file is None:
        with reported_as(ConfigError, "cannot read the S3 settings", *caught):
            return _resolve(botocore.session.Session(), None, os.environ)
    text, profile = read_text_file(file), "default"
    environ: dict[str, str] = {}
    if _EXPORT.search(text):
        text, environ = "", _exported(text, file)
    if _OPENS_WITH_SECTION.match(text):
        profile = os.environ.get("AWS_PROFILE", profile)
    else:
        text = f"[{profile}]\n{text}"
    with _in_memory(text) as path:
        session = botocore.session.Session(profile=profile)
        session.set_config_variable("config_file", path)
        session.set_config_variable("credentials_file", path)
        try:
            return _resolve(session, file, environ)
        except caught as error:
            raise ConfigError(f"cannot read the S3 settings: {str(error).replace(path, str(file))}") from None


def _exported(text: str, file: Path) -> dict[str, str]:
    """Return the variables of ``export`` lines. Any other line is refused, because it may have the endpoint."""
    with reported_as(ConfigError, f"cannot read the S3 settings in {file}", ValueError):
        words = [word for word in shlex.split(text, comments=True) if word != "export"]
    if not all(word.startswith("AWS_") and "=" in word for word in words):
        raise ConfigError(f"{file} has a line that is not `export AWS_NAME=VALUE`")
    return dict(word.partition("=")[::2] for word in words)


def _resolve(session: Any, file: Path | None, environ: Mapping[str, str]) -> dict[str, Any]:
    profile = session.get_scoped_config()
    providers = session.get_component("credential_provider")
    for name in ("iam-role", "container-role", *(() if file is None else ("ec2-credentials-file", "boto-config"))):
        providers.remove(name)
    found = EnvProvider(environ).load() or providers.load_credentials()
    if found is None:
        what = f"{file} has no aws_access_key_id and aws_secret_access_key" if file else "no S3 credentials found"
        raise ConfigError(what, hint=_KEYS_HINT)
    keys = found.get_frozen_credentials()

    def setting(name: str, *variables: str) -> str:
        return next(filter(None, map(environ.get, variables)), None) or str(profile.get(name, ""))

    region = setting("region", "AWS_REGION", "AWS_DEFAULT_REGION")
    endpoint = ConfiguredEndpointProvider(session.full_config, profile, "s3", environ).provide()
    if not endpoint:
        _refuse_unread_endpoint(profile, environ)
        if file is not None and not region and not keys.access_key.startswith(("AKIA", "ASIA")):
            raise ConfigError(f"{file} has no endpoint_url", hint="add it, or for Amazon S3 add the region")
        endpoint = f"https://s3.{region or 'us-east-1'}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    bundle, attempts = setting("ca_bundle", "AWS_CA_BUNDLE"), setting("max_attempts", "AWS_MAX_ATTEMPTS")
    return {
        "endpoint": endpoint,
        "access_key": keys.access_key,
        "secret_key": keys.secret_key,
        "session_token": keys.token or "",
        "region": region or "us-east-1",
        "ca": read_text_file(Path(expand_path(bundle))) if bundle else "",
        **({"max_attempts": max(1, int(attempts))} if attempts else {}),
    }


def _refuse_unread_endpoint(profile: Mapping[str, Any], environ: Mapping[str, str]) -> None:
    nested = profile.get("s3")
    names = [*profile, *(nested if isinstance(nested, dict) else ())]
    names += [name for name, value in environ.items() if value and name.startswith(("AWS_", "S3_"))]
    for name in names:
        if _LIKE_ENDPOINT.fullmatch(name.lower().replace("-", "_")):
            raise ConfigError(
                f"the S3 setting {name} is empty or is not read by AWS clients, so requests would go to Amazon",
                hint="set endpoint_url in the profile, or AWS_ENDPOINT_URL in the environment",
            )


@contextlib.contextmanager
def _in_memory(text: str) -> Iterator[str]:
    """Yield a path with this content. botocore reads only files."""
    with open(os.memfd_create("aws-settings"), "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"
