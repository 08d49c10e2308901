"""Resolution of an S3 endpoint and its credentials by botocore, so that they are the ones that the AWS CLI finds.

There are two differences. The instance metadata service is never asked. And where a setting looks like an endpoint that
botocore would ignore, the settings are refused, so that data and keys are not sent to Amazon by mistake.
"""

import configparser
import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import botocore.session
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.exceptions import BotoCoreError, ClientError

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import decode_text, expand_path, read_text_file

_SPELLINGS: Final = {
    "access_key_id": "aws_access_key_id",
    "secret_access_key": "aws_secret_access_key",
    "session_token": "aws_session_token",
    "endpoint": "endpoint_url",
    "endpoint_url_s3": "endpoint_url",
    "default_region": "region",
}
"""The names that rclone and the environment use, without ``aws_``, and botocore's names for them."""
_LIKE_ENDPOINT: Final = re.compile(r"(aws_)?(s3_)?(end_?point(_?url)?(_s3)?|host(_base)?|url|server)")
_KEYS_HINT: Final = (
    "set AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, as `plasma s3 user create` prints"
)


def read_settings(file: Path | None) -> dict[str, Any]:
    """Return the fields of an `S3Account`. With ``file``, no other file or variable counts. Raises `ConfigError`."""
    if file is None:
        texts = [_own_file("AWS_CONFIG_FILE", "config"), _own_file("AWS_SHARED_CREDENTIALS_FILE", "credentials")]
    else:
        texts = [_as_config(file), ""]
    with _in_memory(texts[0]) as config, _in_memory(texts[1]) as credentials:
        session = botocore.session.Session(profile=None if file is None else "default")
        session.set_config_variable("config_file", config)
        session.set_config_variable("credentials_file", credentials)
        try:
            return _resolve(session, file, os.environ if file is None else {})
        except (BotoCoreError, ClientError, ValueError, OSError) as error:
            reason = str(error).replace(config, str(file or "the AWS config file"))
            reason = reason.replace(credentials, "the AWS credentials file")
            raise ConfigError(f"cannot read the S3 settings: {reason}") from None


def _resolve(session: Any, file: Path | None, environ: Mapping[str, str]) -> dict[str, Any]:
    profile = session.get_scoped_config()
    providers = session.get_component("credential_provider")
    for name in ("iam-role", "container-role", *(() if file is None else ("ec2-credentials-file", "boto-config"))):
        providers.remove(name)
    found = providers.load_credentials()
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


def _own_file(variable: str, name: str) -> str:
    path = Path(os.path.expanduser(os.environ.get(variable, f"~/.aws/{name}")))
    with reported_as(ConfigError, f"cannot read {path}"):
        return decode_text(path.read_bytes()) if path.exists() else ""


def _as_config(file: Path) -> str:
    """Convert a credentials file, a config file or a list of ``export AWS_...`` lines to a config file."""
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read_string("[ top ]\n" + read_text_file(file))
    except configparser.DuplicateOptionError as error:
        raise ConfigError(f"{file}: {error.option} appears twice") from None
    except configparser.DuplicateSectionError as error:
        raise ConfigError(f"{file}: [{error.section}] appears twice") from None
    except configparser.Error:
        raise ConfigError(f"{file} has a line that is not NAME = VALUE") from None
    wanted = os.environ.get("AWS_PROFILE", "default")
    own = [name for name in (" top ", f"profile {wanted}", wanted) if name in parser]
    sections = {name: dict(parser[name]) for name in parser.sections() if name not in own}
    sections["default"] = {}
    for key, value in (line for name in own for line in parser[name].items()):
        short = key.removeprefix("export ").removeprefix("aws_")
        sections["default"][_SPELLINGS.get(short, short)] = value if "process" in key else value.strip("'\"")
    return "".join(
        f"[{name}]\n" + "".join(f"{key} = {value}".replace("\n", "\n  ") + "\n" for key, value in lines.items())
        for name, lines in sections.items()
    )


@contextlib.contextmanager
def _in_memory(text: str) -> Iterator[str]:
    """Yield a path with this content. botocore reads only files, and none with a byte-order mark."""
    with open(os.memfd_create("aws-settings"), "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"
