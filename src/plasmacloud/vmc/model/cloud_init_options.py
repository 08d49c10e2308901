"""The VM settings that become part of its cloud-init data. They are declared like those in `settings`."""

from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.cloud_init import with_ssh_keys
from plasmacloud.vmc.model.declarations import Group, Setting, declared_in
from plasmacloud.vmc.model.guest_login import check_user, hash_password
from plasmacloud.vmc.model.records import CloudInit


class CloudInitOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Common cloud-init settings that need no user data. None leaves a setting unchanged."""

    ssh_keys: Annotated[
        tuple[str, ...] | None,
        Setting(
            "SSH public keys",
            "Public keys that cloud-init gives the default user.",
            Group.CLOUD_INIT,
            flag="--ssh-key",
            metavar="KEY",
            see="vms.md#cloud-init",
        ),
    ] = None
    guest_user: Annotated[
        str | None,
        Setting(
            "Guest user",
            "The name that cloud-init gives the default user.",
            Group.CLOUD_INIT,
            default_text="as in the image",
            restart=True,
            check=check_user,
            metavar="NAME",
            see="vms.md#user-and-password",
        ),
    ] = None
    guest_password: Annotated[
        str | None,
        Setting(
            "Guest password",
            "The default user's password, or its hash. Only a hash is stored.",
            Group.CLOUD_INIT,
            secret=True,
            flag="--guest-password-file",
            metavar="FILE",
            see="vms.md#user-and-password",
        ),
    ] = None


CLOUD_INIT_OPTIONS: Final = declared_in(CloudInitOptions)


def with_options(seed: CloudInit | None, options: CloudInitOptions) -> CloudInit | None:
    """Return the cloud-init data with the given options, or ``seed`` itself if there are none."""
    if seed is None and not any(msgspec.structs.astuple(options)):
        return None
    seed = with_ssh_keys(seed, options.ssh_keys) if options.ssh_keys else seed or CloudInit(user_data="")
    if options.guest_user is not None:
        seed = replace(seed, user=options.guest_user or msgspec.UNSET)
    if options.guest_password is not None:
        hashed = hash_password(options.guest_password, seed.password_hash or "")
        seed = replace(seed, password_hash=hashed or msgspec.UNSET)
    return seed


def with_files(before: CloudInit | None, new: CloudInit) -> CloudInit:
    """Return the data with new files, and with the earlier options that ``new`` does not have itself."""
    old = before or new
    return replace(
        new,
        ssh_keys=new.ssh_keys or old.ssh_keys or msgspec.UNSET,
        user=new.user or old.user,
        password_hash=new.password_hash or old.password_hash,
    )
