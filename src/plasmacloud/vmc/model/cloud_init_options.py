"""The VM settings that become part of its cloud-init data. They are declared like those in `settings`."""

from typing import Annotated, Final

import msgspec

from plasmacloud.vmc.model.cloud_init import with_ssh_keys
from plasmacloud.vmc.model.declarations import Setting, declared_in
from plasmacloud.vmc.model.records import CloudInit


class CloudInitOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Common cloud-init settings that need no user data. None leaves a setting unchanged."""

    ssh_keys: Annotated[
        tuple[str, ...] | None,
        Setting(
            "SSH public keys",
            "Public keys that cloud-init gives the default user.",
            restart=True,
            flag="--ssh-key",
            metavar="KEY",
            see="#cloud-init",
        ),
    ] = None


CLOUD_INIT_OPTIONS: Final = declared_in(CloudInitOptions)


def with_options(seed: CloudInit | None, options: CloudInitOptions) -> CloudInit | None:
    """Return the cloud-init data with the given options, or ``seed`` itself if there are none."""
    return with_ssh_keys(seed, options.ssh_keys) if options.ssh_keys else seed
