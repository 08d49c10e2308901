"""The file in which `plasma login` stores a login. It is readable only by its owner."""

import os
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably
from plasmacloud.iam.client.errors import NotLoggedIn


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """A stored login.

    Any one of ``servers`` is enough. ``ca`` is a file path, or empty for the system CAs. ``expires_s`` is the expiry of
    the access token, and ``ends_s`` that of the whole session (0 if unknown). ``api_servers`` and ``other_servers``
    were discovered, unless ``api_pinned`` says that the user named the former. ``project`` is the default of --project.
    """

    servers: tuple[str, ...]
    ca: str
    user: str
    access_token: str
    refresh_token: str
    expires_s: float
    ends_s: float = 0.0
    api_servers: tuple[str, ...] = ()
    api_pinned: bool = False
    other_servers: tuple[str, ...] = ()
    project: str = ""

    @property
    def identity_servers(self) -> tuple[str, ...]:
        return (*self.servers, *self.other_servers)

    def __repr__(self) -> str:
        return f"Credentials({self.user})"


def credentials_path() -> Path:
    """Return the path of the credentials file in the user's configuration directory."""
    folder = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(folder) / "plasma" / "credentials.json"


def read_credentials() -> Credentials:
    """Read the stored login. Raises `NotLoggedIn` if it is missing or unreadable."""
    try:
        return msgspec.json.decode(credentials_path().read_bytes(), type=Credentials)
    except FileNotFoundError:
        raise NotLoggedIn("not logged in", hint="plasma login NAME") from None
    except (OSError, msgspec.MsgspecError) as error:
        raise NotLoggedIn(f"{credentials_path()} cannot be read: {error}", hint="plasma login NAME") from None


def write_credentials(credentials: Credentials) -> None:
    """Store the login atomically, readable only by the user. Raises `ConfigError`."""
    path = credentials_path()
    with reported_as(ConfigError, f"cannot write {path}"):
        create_directory_durably(path.parent, mode=0o700)
        write_durably(path, msgspec.json.encode(credentials))


def forget_credentials() -> None:
    """Delete the stored login, if any."""
    credentials_path().unlink(missing_ok=True)
