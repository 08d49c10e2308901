"""The baseline of a run: the report of an earlier run, stored with the evidence of the later one.

It is copied so that the later run's HTML report depends only on its own directory, even if the earlier run is deleted.
"""

from pathlib import Path

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.lab.engine.evidence import BASELINE, REPORT_JSON, RunInfo, manifest_sha256, verify_manifest
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import UnreadableEvidence


class Baseline(msgspec.Struct, frozen=True):
    """The stored part of an earlier run. ``manifest_sha256`` identifies its evidence."""

    manifest_sha256: str
    run: RunInfo
    verdict: Verdict
    results: list[ScenarioResult]

    @property
    def described(self) -> str:
        """A phrase that identifies the baseline run."""
        when = self.run.started[:19].replace("T", " ")
        return f"the run of {when} UTC ({self.verdict.value}, manifest {self.manifest_sha256[:16]}…)"


class _Earlier(msgspec.Struct, frozen=True):
    """The fields that are read from an earlier report."""

    run: RunInfo
    verdict: Verdict
    results: list[ScenarioResult]


def read_baseline(root: Path) -> Baseline:
    """Read an earlier run's report. Raises `UnreadableEvidence` if it is missing or its files were modified."""
    altered = verify_manifest(root)
    if altered:
        raise UnreadableEvidence(
            f"cannot use {root} as a baseline: {altered[0]}", hint="use an unmodified evidence directory"
        )
    with reported_as(UnreadableEvidence, f"{root / REPORT_JSON} cannot be read", OSError, msgspec.DecodeError):
        earlier = msgspec.json.decode((root / REPORT_JSON).read_bytes(), type=_Earlier)
    return Baseline(manifest_sha256(root), earlier.run, earlier.verdict, earlier.results)


def keep_baseline(root: Path, baseline: Baseline) -> None:
    """Store the baseline in the evidence directory of the later run."""
    (root / BASELINE).write_bytes(msgspec.json.format(msgspec.json.encode(baseline), indent=1) + b"\n")


def kept_baseline(root: Path) -> Baseline | None:
    """Return the baseline stored with the run, if any. Raises `UnreadableEvidence` if it cannot be read."""
    path = root / BASELINE
    if not path.exists():
        return None
    with reported_as(UnreadableEvidence, f"{path} cannot be read", OSError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=Baseline)
