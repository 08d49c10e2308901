"""The routes for single disks, NICs and the CD of a VM. With ``wait``, a change is followed until the guest has it."""

from litestar import Controller, Response, delete, get, patch, put

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, OUTCOME_UNKNOWN, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.bodies import CdRequest, NicPatch, VmAnswer
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.api.vm_actions import UNDER_WAY, VmActions, Wait
from plasmacloud.vmc.api.vm_routes import Purge
from plasmacloud.vmc.model.settings import Configuration, WantedDisk, WantedNic
from plasmacloud.vmc.service import vm_devices, vms
from plasmacloud.vmc.service.convergence import has_devices
from plasmacloud.vmc.service.vm_devices import DiskAnswer, NicAnswer

_READ = refusals(NOT_FOUND, STORE)
_CHANGE = UNDER_WAY | refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class DeviceRoutes(Controller):
    """Routes for the devices of a VM."""

    path = "/v1/vms/{name:str}"
    tags = ["vms"]  # noqa: RUF012 - Litestar's convention

    @get("/disks", summary="List a VM's disks", responses=_READ, opt=needs("vm.read"))
    async def list_disks(self, name: str, client: Client) -> list[DiskAnswer]:
        """Return the disks with their sizes, beginning with the root disk."""
        return await vm_devices.read_disks(client, name)

    @put("/disks/{disk:str}", summary="Add, grow, attach or detach a disk", responses=_CHANGE, opt=needs("vm.put"))
    async def put_disk(
        self, name: str, disk: str, data: WantedDisk, client: Client, orders: VmActions, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Create the disk, or change it. Of the disk ``root``, only the size and the class can be given."""
        return await orders.carry_out(name, lambda: vm_devices.put_disk(client, name, disk, data), wait, has_devices)

    @delete("/disks/{disk:str}", status_code=200, summary="Delete a disk", responses=_CHANGE, opt=needs("vm.delete"))
    async def delete_disk(
        self, name: str, disk: str, client: Client, orders: VmActions, pools: PoolAccess, purge: Purge = False
    ) -> Response[VmAnswer]:
        """Move a detached disk to the trash. This takes a snapshot, which without reflinks takes as long as a copy."""
        return await orders.carry_out(
            name, lambda: vm_devices.delete_disk(client, name, disk, pools.tls, purge=purge), "", has_devices
        )

    @get("/nics", summary="List a VM's NICs", responses=_READ, opt=needs("vm.read"))
    async def list_nics(self, name: str, client: Client) -> list[NicAnswer]:
        """Return the NICs with their addresses."""
        return vm_devices.list_nics(await vm_devices.find_vm(client, name))

    @put("/nics/{nic:str}", summary="Add or replace a NIC", responses=_CHANGE, opt=needs("vm.put"))
    async def put_nic(
        self, name: str, nic: str, data: WantedNic, client: Client, orders: VmActions, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Set one of the NICs ``nic1`` to ``nic7``."""
        return await orders.carry_out(name, lambda: vm_devices.put_nic(client, name, nic, data), wait, has_devices)

    @patch("/nics/{nic:str}", summary="Connect or disconnect a NIC", responses=_CHANGE, opt=needs("vm.put"))
    async def patch_nic(
        self, name: str, nic: str, data: NicPatch, client: Client, orders: VmActions, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Take the link of any NIC up or down. The guest keeps the device."""
        return await orders.carry_out(
            name, lambda: vm_devices.set_link(client, name, nic, connected=data.connected), wait, has_devices
        )

    @delete("/nics/{nic:str}", status_code=200, summary="Remove a NIC", responses=_CHANGE, opt=needs("vm.put"))
    async def remove_nic(
        self, name: str, nic: str, client: Client, orders: VmActions, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Remove one of the NICs ``nic1`` to ``nic7``. A running guest has to release it."""
        return await orders.carry_out(name, lambda: vm_devices.remove_nic(client, name, nic), wait, has_devices)

    @put("/cdrom", summary="Insert a CD", responses=_CHANGE, opt=needs("vm.put"))
    async def insert_cd(
        self, name: str, data: CdRequest, client: Client, orders: VmActions, wait: Wait = ""
    ) -> Response[VmAnswer]:
        """Put an ISO image into the CD drive, in place of any other."""
        wanted = Configuration(cdrom=data.image)
        return await orders.carry_out(name, lambda: vms.change(client, name, configuration=wanted), wait, has_devices)

    @delete("/cdrom", status_code=200, summary="Eject the CD", responses=_CHANGE, opt=needs("vm.put"))
    async def eject_cd(self, name: str, client: Client, orders: VmActions, wait: Wait = "") -> Response[VmAnswer]:
        """Empty the CD drive, even if the guest has locked it."""
        wanted = Configuration(cdrom="")
        return await orders.carry_out(name, lambda: vms.change(client, name, configuration=wanted), wait, has_devices)
