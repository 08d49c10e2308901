"""`plasma pool add` and `plasma pool remove`: pools in an existing Ceph cluster."""

from typing import TextIO

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import PORT, option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.identity.api_paths import at

_FILE = click.File(errors="replace")


@click.command(epilog=examples("plasma pool add ceph --ceph-conf ceph.conf --keyring plasma.keyring --ceph-pool vms"))
@click.argument("name")
@option("--ceph-conf", required=True, type=_FILE, metavar="FILE", help="A ceph.conf that names the monitors.")
@option("--keyring", required=True, type=_FILE, metavar="FILE", help="The keyring of the Ceph user.")
@option("--ceph-pool", default="", metavar="POOL", help="The RBD pool in Ceph. Default: NAME.")
@option("--ceph-user", default="", metavar="ID", help="The Ceph user, if the keyring has several.")
@option(
    "--overcommit",
    type=float,
    default=3.0,
    metavar="FACTOR",
    help="Refuse disks whose sizes add up to more than this multiple of the Ceph pool's capacity.",
)
@option(
    "--image-port",
    type=PORT,
    metavar="PORT",
    help="Port on every host for image imports and backups. Default: any free port.",
)
@option("--replace", is_flag=True, help="Change the key, the monitors or other options of an existing pool.")
@option("--take-over", is_flag=True, help="Take the disks from a cluster that no longer runs, as after a restore.")
@cluster_command
def add(
    settings: Settings,
    name: str,
    ceph_conf: TextIO,
    keyring: TextIO,
    ceph_pool: str,
    ceph_user: str,
    overcommit: float,
    image_port: int | None,
    replace: bool,
    take_over: bool,
) -> None:
    """Add the pool NAME, whose disks are RBD images in an existing Ceph cluster.

    Every live host first writes to a scratch image and fences its client. The pool is added only if all succeed. The
    hosts need QEMU's RBD driver (on Debian: qemu-block-extra), but no Ceph configuration. The key is kept in the store.

    \b
    The Ceph user needs these capabilities:
      mon 'allow r, allow command "osd blocklist", allow service auth rwx'
      osd 'profile rbd pool=POOL'

    A new pool also accepts mon 'profile rbd'. Every QEMU then gets that key, instead of a key for its own disks.
    """
    from plasmacloud.vmc.model.ceph_pools import CephPool
    from plasmacloud.vmc.service.ceph_files import read_client_options, read_keyring
    from plasmacloud.vmc.service.ceph_pools import add_pool

    user, key = read_keyring(keyring.read(), ceph_user)
    options = read_client_options(ceph_conf.read(), user)
    pool = CephPool(
        name=name,
        ceph_pool=ceph_pool or name,
        user=user,
        key=key,
        options=options,
        overcommit=overcommit,
        image_port=image_port or 0,
    )
    record = settings.run(lambda client: add_pool(client, pool, replace=replace, take_over=take_over, progress=say))
    if record is None:
        raise PlasmaError(f"the pool {name} was added, but not every host serves it yet", hint="see `plasma pool list`")
    text = f"the pool {name} is ready ({record.health}); use it with `plasma vm create --pool {name}`"
    print_result(record, settings.output, text)


@click.command(epilog=examples("plasma pool remove ceph"))
@click.argument("name")
@cloud_command
def remove(settings: CloudSettings, name: str) -> None:
    """Remove the Ceph pool NAME, which must have no VMs. Nothing is deleted in Ceph."""
    settings.call("DELETE", at("pools", name), object)
    say(f"removed the pool {name}")
