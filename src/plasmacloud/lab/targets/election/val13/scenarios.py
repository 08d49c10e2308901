"""The VAL13 suite: its plan, rig and verdict. The steps are in `steps` and the checks in `checks`."""

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import ClassVar

from plasmacloud.base.process import free_ports
from plasmacloud.lab.engine.checks import (
    Case,
    check_assumptions,
    check_completed,
    check_fault_landed,
    check_integrity,
    check_rpo,
    check_traffic,
    write_latencies_ms,
)
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.ports import check_free
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.targets.election.checks import (
    check_clean_stops,
    check_client_rto,
    check_fence,
    check_one_leader_per_epoch,
    outage_distributions,
)
from plasmacloud.lab.targets.election.epochs import EpochRow
from plasmacloud.lab.targets.election.rig import POSTGRES, ElectionRig
from plasmacloud.lab.targets.election.scenarios import ElectionSuite, report_json
from plasmacloud.lab.targets.election.servers import ElectionServer
from plasmacloud.lab.targets.election.val13 import names
from plasmacloud.lab.targets.election.val13.checks import failover_times, ten_checks
from plasmacloud.lab.targets.election.val13.report import make_report, report_text
from plasmacloud.lab.targets.election.val13.steps import drive
from plasmacloud.lab.targets.election.val13.verdict import rule
from plasmacloud.postgres import PostgresServer, find_usable
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.files import read_lines

HOST = "127.0.0.1"
BASE_FAULTS = 6
_CHECK = re.compile(r"(VAL13-\d\d) ")


class Val13(ElectionSuite):
    """Runs ten checks against two election servers that compete for one advisory lock."""

    name = "val13"
    must_hold = (
        "the lock has a new holder within 5 s of SIGTERM and SIGKILL, no data is lost, a database outage is detected"
    )
    default_trials = 1
    thresholds: ClassVar[Mapping[str, float]] = {
        "failover_max_ms": 5000,
        "rto_max_ms": 5000,
        "quorum_lost_max_s": 30,
    }

    def plan(self, request: RunRequest) -> ScenarioPlan:
        ports = names.PORTS if request.port_base is None else (request.port_base, request.port_base + 1)
        check_ports(dict(zip(names.NODES, ports, strict=True)))
        return self.make_plan(request, ports, len(names.NODES), {"server": " ".join(names.SERVER_OPTIONS)})

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> ElectionRig:
        directory = plan.options["postgres"]
        binaries = find_usable(Path(directory) if directory else None)
        taken = {int(port) for port in plan.options["ports"].split()}
        own = next(port for port in free_ports(len(taken) + 1, HOST) if port not in taken)
        log = recorder.directory / "logs" / "postgres.log"
        postgres = PostgresServer(POSTGRES, binaries, data / "pg", own, log_path=log)
        servers = [
            ElectionServer(
                name,
                number,
                int(port),
                ["--backend", postgres.url(), *plan.options["server"].split()],
                postgres.environment(),
                lambda session, number=number: recorder.directory / names.session_log(number, session),  # type: ignore[misc]
            )
            for number, (name, port) in enumerate(zip(names.NODES, plan.options["ports"].split(), strict=True), 1)
        ]
        return ElectionRig(plan, recorder, postgres, servers, data)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, ElectionRig)
        # a port may have been taken since planning
        check_ports({name: server.port for name, server in rig.servers.items()})
        await drive(rig)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [
            *ten_checks(case, _files(directory)),
            check_client_rto(case),
            check_rpo(case),
            check_integrity(case),
            check_fence(case),
            check_one_leader_per_epoch(case),
            _check_epochs(directory),
            check_clean_stops(case),
            check_fault_landed(case),
            check_traffic(case),
            check_assumptions(case),
            check_completed(case, BASE_FAULTS + 2 * (case.plan.trials - 1)),
        ]

    def verdict(self, checks: Sequence[Check]) -> Verdict:
        """Return the worse of the ten checks' verdict and the other checks', so that a lost write always fails."""
        ten = {match[1]: check.verdict for check in checks if (match := _CHECK.match(check.name))}
        others = [check.verdict for check in checks if not _CHECK.match(check.name)]
        return combine([rule(ten).verdict, *others])

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        found = failover_times(_files(directory)) | outage_distributions(case)
        found["write_ms"] = write_latencies_ms(case)
        resumptions = (trial.resumed for trial in case.trials if trial.number == names.POSTGRES_TRIAL)
        found["resume_ms"] = [event.waited_ms for event in resumptions if event is not None and event.ok]
        return found

    def reports(self, judgement: ScenarioResult) -> dict[str, bytes]:
        report = make_report(judgement)
        return {names.REPORT_TEXT: report_text(report).encode(), names.REPORT_JSON: report_json(report)}


def check_ports(ports: Mapping[str, int]) -> None:
    """Raise `ConfigError` if a server's port is in use. ``ports`` maps server names to ports."""
    needed = {port: f"{name} of val13" for name, port in ports.items()}
    check_free(HOST, needed, hint="stop the process on that port, or pass --port-base 28997 to use 28997 and 28998")


def _files(directory: Path) -> dict[str, str]:
    """Return the contents of the existing evidence files by name."""
    paths = (directory / name for name in (*names.STEPS, names.MORE_TRIALS))
    return {path.name: path.read_text(encoding="utf-8", errors="replace") for path in paths if path.is_file()}


def _check_epochs(directory: Path) -> Check:
    """Check that the stored epochs are consecutive and that each has a known holder."""
    path = directory / names.EPOCHS
    if not path.is_file():
        return Check("epochs", Verdict.INCONCLUSIVE, "not read", "no gap", ("leader_epochs was not read",))
    rows: list[EpochRow] = read_lines(path, EpochRow)
    wrong = [f"epoch {a.epoch} is followed by {b.epoch}" for a, b in pairwise(rows) if b.epoch != a.epoch + 1]
    wrong += [f"epoch {row.epoch} is held by {row.holder_id!r}" for row in rows if row.holder_id not in names.NODES]
    return Check.of("epochs", wrong if rows else ["leader_epochs is empty"], f"{len(rows)} epochs", "no gap")
