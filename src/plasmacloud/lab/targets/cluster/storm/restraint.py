"""The restraint property: observes restarts and full copies, and asks the model whether they had a cause."""

import re
import shlex
import time
from typing import Final

from plasmacloud.base.units import parse_size
from plasmacloud.guests.scribe import COLD_BYTES
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING, machine_of, read_replicas, wanted_state
from plasmacloud.lab.targets.cluster.storm.model.causes import Causes
from plasmacloud.lab.targets.cluster.storm.state import Storm

_RESYNC: Final = re.compile(r"finished a replica resync (.*)\n")


class Restraint:
    """Judges the interval between two audits, for the VMs that were whole at its beginning."""

    def __init__(self, storm: Storm, *, excuses_starvation: bool = True) -> None:
        self._storm = storm
        self._is_starved = excuses_starvation and storm.plan.untimed
        self._boots: dict[str, int] = {}
        self._generations: dict[str, int] = {}
        self._hosts: dict[str, str] = {}
        self._disks: dict[str, str] = {}
        self._resyncs: set[str] = set()
        self._began_s = time.monotonic()

    async def judge(self) -> None:
        """Judge the interval that ends now, and begin the next."""
        storm = self._storm
        vms, resyncs = await storm.get("/v1/vms"), self._read_resyncs()
        for vm in vms:
            if vm["uuid"] in self._boots:
                storm.journal.check("restraint/restart", await self._needless_restart(vm["name"], vm["uuid"]))
        for line in sorted(resyncs - self._resyncs):
            self._judge_resync(dict(word.split("=", 1) for word in shlex.split(line)))
        self._resyncs = resyncs
        running = {vm["uuid"]: vm["status"] for vm in vms if wanted_state(vm) == RUNNING}
        self._boots = {uuid: len(storm.consoles.guest(uuid).boots) for uuid in running}
        self._generations = {uuid: status["generation"] for uuid, status in running.items()}
        self._hosts = {uuid: storm.consoles.guest(uuid).host for uuid in running}
        self._disks = {it.disk: uuid for uuid, it in (await storm.read(lambda: read_replicas(storm.api))).items()}
        spent_s, self._began_s = storm.causes.spent_after(time.monotonic() - self._began_s), time.monotonic()
        storm.causes = Causes(
            starved=self._is_starved, restart_delay_s=storm.deployment.restart_delay_s, spent_s=spent_s
        )

    async def _needless_restart(self, name: str, uuid: str) -> str:
        storm, guest = self._storm, self._storm.consoles.guest(uuid)
        if len(guest.boots) == self._boots[uuid]:
            return ""
        records = await storm.read(lambda: storm.api.records(f"moves/{name}"))
        moves = [move for move in records.values() if move["generation"] > self._generations[uuid]]
        # The consoles do not show all hosts, because a guest can die on its new host before it prints anything.
        hosts = {self._hosts[uuid], *(move["to_host"] for move in moves)}
        causes = [
            move["cause"] for move in moves if move["cause"] not in ("migrated", "host returned", "placement repaired")
        ]
        # An evacuation is usually a live migration, so any other cause explains the restart better.
        cause = min(causes, key=lambda it: it == "host unhealthy", default="no cause")
        is_justified = storm.causes.justify_restart(uuid, hosts, cause)
        return "" if is_justified else f"{name} was restarted needlessly; the cluster states: {cause}"

    def _judge_resync(self, fields: dict[str, str]) -> None:
        if (uuid := self._disks.get(fields["disk"])) and uuid not in self._storm.following:
            cold_bytes = next((it.cold_bytes for it in self._storm.disks.values() if it.uuid == uuid), COLD_BYTES)
            is_needless = parse_size(fields["sent"]) >= cold_bytes and not self._storm.causes.justify_copy(uuid)
            problem = f"the disk {fields['disk']} was needlessly copied in full to {machine_of(fields['server'])}"
            self._storm.journal.check("restraint/full-copy", problem if is_needless else "")

    def _read_resyncs(self) -> set[str]:
        logs = (self._storm.deployment.servers[name].role_log("pool") for name in self._storm.deployment.hosts)
        return {line for log in logs for line in _RESYNC.findall(log.read_text(errors="replace"))}
