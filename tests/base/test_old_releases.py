"""Only adjacent releases run together, so only code that reads their stored data may know of earlier releases."""

import re
from pathlib import Path

import plasmacloud
from plasmacloud.base.release_levels import PREVIOUS_LEVEL, level_of
from plasmacloud.operations.migrations.steps import MIGRATIONS

SOURCE = Path(plasmacloud.__file__).parent
RELEASE = re.compile(r"(?<![\d.])0\.[1-9]\d*\.0(?!\.?\d)")
"""A release such as 0.4.0, but no part of an IP address."""
OTHER_VERSIONS = ("Remote-Write-Version",)

READERS = {
    "backup/chunks": "manifest region_copy",
    "backup": "mounts ownership reading records",
    "backup/services": "bucket_restore restore_plan vms",
    "chainfire": "datadir",
    "chainfire/state": "cluster_version",
    "cluster": "records",
    "common/s3_protocol": "access_keys key_scopes",
    "election": "postgres_session",
    "election/server": "probe_etcd",
    "flaredb/node": "split_fence store_directory",
    "flaredb/promql": "rollup_series rollups",
    "flaredb": "records restored_placement rollup_state",
    "flaredb/rules": "alerts group_task rule_file",
    "flaredb/storage": "blocks checkpoints parquet_blocks",
    "identity": "access_tokens records",
    "lab/engine": "evidence",
    "lab/targets/vmc/linux": "scenarios",
    "lab/targets/vmc": "scenarios store_outage",
    "lightningstor": "encryption leader records",
    "lightningstor/recovery": "store_guard",
    "raft_storage": "wal_recovery",
    "sim/vms": "replication walks",
    "verify": "events",
    "vmc/ec2": "addresses records termination",
    "vmc/host/agent": "plugged_devices",
    "vmc/host/qemu": "command_line confinement",
    "vmc/model": "associations cpu_models image_catalog origins records storage_records store_identity",
    "vmc/sites": "records",
    "vmc/storage/builtin/decisions": "phases state",
    "vmc/storage/builtin/disk": "replica",
    "vmc/storage/builtin/engine": "change_log volume_checksums",
    "vmc/storage/builtin/files": "crc_file directory health",
    "vmc/storage/builtin/integrity": "stored_files",
    "vmc/storage/builtin/replication": "staged_resync",
    "vmc/storage/builtin/scrub": "disk_scrub",
}
"""By folder, the modules that declare or read a stored format of an earlier release. A new reader is named old_*.py."""


def may_name_old_releases(file: Path) -> bool:
    module = ".".join(("plasmacloud", *file.with_suffix("").parts))
    return (
        file.stem.startswith("old_")
        or any(step.function.startswith(f"{module}:") for step in MIGRATIONS)
        or file.stem in READERS.get(file.parent.as_posix(), "").split()
    )


def test_only_migrations_and_readers_of_old_data_name_a_release_before_the_previous_one():
    files = (file.relative_to(SOURCE) for pattern in ("*.py", "*.proto") for file in SOURCE.rglob(pattern))
    offenders = [
        f"{file}: {line.strip()}"
        for file in files
        if not may_name_old_releases(file) and RELEASE.search(text := (SOURCE / file).read_text())
        for line in text.splitlines()
        if any(level_of(release) < PREVIOUS_LEVEL for release in RELEASE.findall(line))
        and not any(other in line for other in OTHER_VERSIONS)
    ]
    assert not offenders, "\n".join(offenders)
