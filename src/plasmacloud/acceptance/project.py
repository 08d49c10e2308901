"""The test's own project with its image, network and VMs, which are managed with the operator's commands.

The store names the project before anything is created, so any machine can clean up after a test that has died. The name
is random, and only the objects with the names below are ever deleted.
"""

import secrets
import tempfile
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.backup.plasma_command import PLASMA, CommandFailed, environment
from plasmacloud.backup.records import EXCLUDED
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster.records import ACCEPTANCE
from plasmacloud.common.network_model.state import read_state
from plasmacloud.guests.linux import MEMORY_MIB
from plasmacloud.guests.linux.data_volume import VOLUME_NAME
from plasmacloud.identity.records import PROJECTS
from plasmacloud.vmc.model.records import VMS
from plasmacloud.vmc.service.requests.image_requests import delete_image, list_images

VOLUME_GIB: Final = 1
_COMMAND_S: Final = 300.0


class Project(msgspec.Struct, frozen=True):
    """The record at `ACCEPTANCE`."""

    name: str
    pool: str

    @classmethod
    def new(cls, pool: str) -> "Project":
        return cls(f"accept-{secrets.token_hex(4)}", pool)

    @property
    def guest(self) -> str:
        return f"guest@{self.name}"

    @property
    def restored(self) -> str:
        return f"restored@{self.name}"

    @property
    def image(self) -> str:
        return f"reference@{self.name}"

    @property
    def network(self) -> str:
        return f"lan@{self.name}"


async def read_project(client: Client) -> Project | None:
    """Return the project of a test that is running or has not cleaned up."""
    stored = (await client.get(ACCEPTANCE)).first
    return None if stored is None else msgspec.json.decode(stored.value, type=Project)


class ProjectManager:
    """Acts as root of the machine with the file ``config``. The caller holds the maintenance lock."""

    def __init__(self, client: Client, config: Path, tls: TlsFiles | None) -> None:
        self._client, self._config, self._tls = client, config, tls

    async def create(self, project: Project, image: Path) -> None:
        """Create the project, and launch the lab's reference VM in it. Raises `PlasmaError`."""
        await self._client.put(ACCEPTANCE, msgspec.json.encode(project))
        for vm in (project.guest, project.restored):
            await self._client.put(f"{EXCLUDED}vms/{vm}", "")
        await self._plasma("iam", "project", "create", project.name, "--description", "plasma lab accept")
        await self._plasma(
            "image", "import", str(image), "--as", project.image, "--pool", project.pool, "--no-cloud-init"
        )
        await self._plasma("network", "create", project.network, "--subnet", "10.20.0.0/24", "--backend", "socket")
        await self._plasma(
            *("vm", "create", project.image, project.guest, "--pool", project.pool, "--memory", f"{MEMORY_MIB}MiB"),
            *(
                "--disk",
                "0",
                "--disk",
                f"{VOLUME_GIB}GiB,name={VOLUME_NAME}",
                "--network",
                project.network,
                "--no-wait",
            ),
        )

    async def remove(self) -> Project | None:
        """Delete whatever exists of the recorded project, and return that record. Raises `PlasmaError`."""
        client = self._client
        if (project := await read_project(client)) is None:
            return None
        for vm in (project.restored, project.guest):
            if (await client.get(VMS + vm)).first is not None:
                await self._plasma("vm", "delete", vm, "--force", "--purge", "--within", "2m")
            await client.delete(f"{EXCLUDED}vms/{vm}")
        if project.network in (await read_state(client)).topology.of("network"):
            await self._plasma("network", "delete", project.network)
        if any(image.name == project.image for image in await list_images(client, project.pool, self._tls)):
            await delete_image(client, project.image, project.pool, self._tls, force=False)
        if (await client.get(PROJECTS + project.name)).first is not None:
            await self._plasma("iam", "project", "delete", project.name)
        await client.delete(ACCEPTANCE)
        return project

    async def _plasma(self, *words: str) -> None:
        """Run a command without the user's settings and login, which could point to another cluster."""
        with tempfile.TemporaryDirectory(prefix="plasma-accept-") as home:
            own = {"PLASMA_SERVER_CONFIG": str(self._config), "XDG_CONFIG_HOME": home, "PLASMA_TIMEOUT": "30s"}
            title = f"`plasma {' '.join(words[:3])}`"
            process = ManagedProcess(title, [*PLASMA, *words], log_path=Path(home, "output"), env=environment() | own)
            process.start()
            try:
                status = await process.wait_async(_COMMAND_S)
            finally:
                process.kill()
            if status:
                output = " ".join(process.log_path.read_text(errors="replace").split())
                raise CommandFailed(f"{title} failed: {output[-500:]}")
