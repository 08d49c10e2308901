"""Files come back from the backups of running Linux guests, through a real appliance."""

import contextlib
import json
import sqlite3
import tarfile
from pathlib import Path

import pytest
from bench._file_restore import measure_file_restore
from browser_cloud import browser_cloud
from console_browser import ADMIN
from form_steps import freeze, needs_axe, problems_of
from playwright.sync_api import expect

from plasmacloud.guests.linux import Commit, ensure_image, parse_console
from plasmacloud.sandbox.cloud.plan import roles
from support.browser import click

pytestmark = [pytest.mark.extended, pytest.mark.release("scenarios"), pytest.mark.timeout(1800)]
BOOT_MS = 600_000


def test_a_synced_file_returns_from_the_journals_of_ext4_and_of_xfs_on_lvm_whatever_the_size_of_the_disk(tmp_path):
    small, sparse = (measure_file_restore(tmp_path, 40, disk_mib).read_bytes for disk_mib in (1024, 4 << 20))
    assert small / 2 <= sparse <= 2 * small < 40 << 20


@needs_axe
def test_the_browser_and_the_commands_download_the_database_of_a_running_guest(tmp_path):
    console = {"iam": True, "backup-to": tmp_path / "backups", "backup-unencrypted": True}
    with browser_cloud(tmp_path, roles("store", "identity", "host", pool={"replicas": 1}, console=console)) as cloud:

        def as_admin(*argv):
            return cloud.on("control").ok(*argv, "--api", cloud.url, env={"XDG_CONFIG_HOME": tmp_path / "admin"})

        def commits():
            logs = b"".join(each.read_bytes() for each in tmp_path.glob("*/host/vms/db-*.console"))
            return [each.number for each in parse_console(logs) if isinstance(each, Commit)]

        cloud.plasma("image", "import", str(ensure_image()), "--as", "ledger")
        cloud.plasma("vm", "create", "ledger", "db", "--memory", "128MiB")
        cloud.wait_until(commits, "the guest has committed a transaction")
        acknowledged = commits()[-1]
        as_admin("vm", "backup", "create", "db")
        cloud.plasma("vm", "stop", "db", "--force")

        with cloud.page(ADMIN, "/vms/db/backups") as page:
            click(page.get_by_role("button", name="Browse"))
            files = page.locator(".backup-files")
            expect(files.locator("tbody")).to_contain_text("it has no known file system", timeout=BOOT_MS)
            with page.expect_download() as archive:
                click(files.get_by_role("link", name="Download as tar: root.part2"))
            with tarfile.open(archive.value.path()) as opened:
                assert "root.part2/ledger.db" in opened.getnames()
            click(files.get_by_role("button", name="root.part2/"))
            with page.expect_download() as download:
                click(files.get_by_role("link", name="ledger.db-wal", exact=True))
            assert download.value.suggested_filename == "ledger.db-wal"
            downloaded = Path(download.value.path()).read_bytes()
            freeze(page)
            assert problems_of(page, "backup-files") == []
        assert cloud.script_errors == []

        assert "ledger.db-wal" in as_admin("vm", "backup", "browse", "db", "/root.part2")
        as_admin("vm", "backup", "fetch-files", "db", "/root.part2", "--to", tmp_path / "fetched")
        assert (tmp_path / "fetched/root.part2/ledger.db-wal").read_bytes() == downloaded
        with contextlib.closing(sqlite3.connect(tmp_path / "fetched/root.part2/ledger.db")) as database:
            assert database.execute("SELECT max(number) FROM transactions").fetchone()[0] >= acknowledged
        assert json.loads(as_admin("vm", "backup", "list", "db", "-o", "json"))[0]["holds"] == []
        assert "/root.part2/ledger.db-wal" in cloud.plasma("audit", "-o", "json")
