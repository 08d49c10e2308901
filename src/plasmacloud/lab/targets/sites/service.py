"""What the steps of ``site-loss`` need from a replicated service."""

from abc import ABC, abstractmethod
from typing import ClassVar

from plasmacloud.lab.targets.sites.rig import Site, SitesRig


class SiteService(ABC):
    """A service as a map of numbers to numbers. Failures raise `WaitTimeout`.

    ``command`` is the group of the commands ``replication``, ``compare``, ``promote`` and ``switchover``,
    and ``subject`` the tenant or bucket that they take.
    """

    name: ClassVar[str]
    command: ClassVar[tuple[str, ...]]
    subject: ClassVar[str]

    def __init__(self, rig: SitesRig) -> None:
        self.rig = rig

    @abstractmethod
    async def prepare(self, site: Site) -> None:
        """Create the tenant or bucket and its credentials at a new site."""

    @abstractmethod
    async def replicate(self, source: Site, destination: Site) -> None:
        """Configure replication in one direction."""

    async def rejoin(self, replacement: Site, promoted: Site) -> None:
        """Make a prepared, empty site the standby of the promoted one."""
        await self.replicate(promoted, replacement)
        await self.replicate(replacement, promoted)

    @abstractmethod
    async def write(self, site: Site, key: int, value: int) -> bool:
        """Try once, for a few seconds at most, to store a value. Return whether it was acknowledged."""

    @abstractmethod
    async def read(self, site: Site) -> dict[int, int]:
        """Return all keys and values."""

    @abstractmethod
    async def is_fenced(self, site: Site) -> bool:
        """Return whether the site reports that it has stopped replicating because the other was promoted."""

    async def promote(self, site: Site) -> None:
        await site.plasma(*self.command, "promote", self.subject, "--yes")

    async def fail_back(self, promoted: Site, replacement: Site) -> None:
        await promoted.plasma(*self.command, "switchover", self.subject)

    async def compares_equal(self, site: Site) -> bool:
        return (await site.run(*self.command, "compare", self.subject)).status == 0
