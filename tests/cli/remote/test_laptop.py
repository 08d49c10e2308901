"""The commands from a laptop that has only a CA file and a login, compared with direct access to the store."""

import hashlib
import os
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from laptop_rig import Rig, Shell

from plasmacloud.backup.catalog.registry import PLACES, Destination
from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.guests import ticker
from plasmacloud.vmc.qemu_programs import find_qemu
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]
SMALL = ("--memory", "16MiB")
IMAGE = ticker.IMAGE.ljust(1 << 20, b"\0")


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    try:
        if find_qemu().storage is None:
            pytest.skip("qemu-storage-daemon is not installed")
    except ConfigError as error:
        pytest.skip(str(error))
    rig = Rig(tmp_path_factory.mktemp("laptop"))
    try:
        rig.start()
        rig.root.ok("vm", "create", "ticker", "payroll", *SMALL, "--stopped")
        yield rig
    finally:
        rig.stop()


def _session(shell: Shell, directory: Path, *flags: str) -> list[tuple[str, int, str]]:
    """Take a VM through its life, and return each command with its exit code and its output without timings."""
    (directory / "own.raw").write_bytes(IMAGE)
    (directory / "more.toml").write_text(
        '[vm.more]\nimage = "own"\nmemory = "16MiB"\nrunning = false\nafter = ["web"]\n'
    )
    script = f"""
        image import {directory}/own.raw --as own --sha256 {hashlib.sha256(IMAGE).hexdigest()}
        image import {directory}/own.raw --as own
        image list
        vm create own web --memory 16MiB --tag a
        vm create own web
        vm create absent other
        vm set web --priority -5 --tag b --untag a
        vm pause web
        vm resume web
        vm delete web
        vm snapshot create web clean
        vm stop web --force
        vm snapshot rollback web clean
        vm clone web copy --snapshot clean --stopped
        vm rename copy twin
        vm disk create twin 1MiB --name data
        vm disk grow twin data +1MiB
        vm disk detach twin data
        vm disk attach twin data
        vm disk detach twin data
        vm disk list twin
        vm disk delete twin data
        vm disk grow twin absent 1GiB
        vm nic add twin lan --mac 52:54:00:00:00:09
        vm nic list twin
        vm nic remove twin nic1
        vm cdrom eject twin
        vm export-disk web {directory}/web.raw --snapshot clean --force
        image create saved --from-vm web
        vm snapshot delete web clean
        vm snapshot list web --undo
        vm apply {directory}/more.toml --dry-run
        vm apply {directory}/more.toml
        vm apply {directory}/more.toml
        vm export
        vm list
        vm start absent
        vm migrate web --cancel
        task list
        vm stop web twin
        task cancel start/web
        image delete own
        vm delete more
        vm delete twin
        vm delete web
        image delete own
        image delete saved
        network create lan --subnet 10.1.0.0/24 --backend ovn
        network create lan --subnet 10.2.0.0/24
        network set lan --dns 192.0.2.53 --dns 192.0.2.54
        network set lan --remove-dns 192.0.2.53
        network group create web --member a --member b --allow tcp/22
        network group set web --remove-member a
        network list
        network show lan
        network export
        network confirm
        network group delete web
        network delete lan
    """
    results = []
    for line in script.strip().splitlines():
        done = shell(*flags, *line.split())
        result = done.stdout + "".join(re.findall(r"(?m)^(?:error|hint): .*", done.stderr))
        result = re.sub(r"undo~\S+|\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "…", result)
        results.append(
            (line.strip(), done.exit_code, re.sub(r"(after|in) [\d.]+ ?m?s|\bh[12]\b|[0-9a-f]{16}", "…", result))
        )
    return results


def test_a_project_admin_gets_the_same_results_as_direct_access(rig: Rig, tmp_path: Path) -> None:
    direct = _session(rig.root, tmp_path, "--project", "shop")
    remote = _session(rig.sam, tmp_path)
    assert [(one, other) for one, other in zip(remote, direct, strict=True) if one != other] == []
    assert [line for line, code, _ in remote if code] == [
        f"image import {tmp_path}/own.raw --as own",
        "vm create own web",
        "vm create absent other",
        "vm delete web",
        "vm disk grow twin absent 1GiB",
        "vm start absent",
        "vm migrate web --cancel",
        "task cancel start/web",
        "image delete own",
        "network create lan --subnet 10.2.0.0/24",
        "network confirm",
    ], remote
    assert (tmp_path / "web.raw").read_bytes().startswith(ticker.IMAGE)


def test_an_administrator_changes_the_cluster_from_a_laptop_and_a_project_admin_cannot(rig: Rig) -> None:
    for command in (
        *("cluster members", "cluster level", "cluster migration set --bandwidth 0", "cluster failover resume"),
        *("pool resync-rate", "backup include vms/absent"),
    ):
        assert rig.admin.ok(*command.split()) == rig.root.ok(*command.split())
        assert rig.sam(*command.split()).exit_code == 3
    assert "local:" in rig.admin.ok("audit")


def test_only_an_administrator_manages_buckets_and_tenants_from_a_laptop(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "rules.yml").write_text("groups: [{name: g, rules: [{record: r, expr: up}]}]")
    script = {
        "s3 bucket create photos --owner ann": "belongs to ann",
        "s3 bucket set photos --max-objects 7": "updated",
        "s3 bucket list": "0 of 7",
        "s3 bucket demote photos --yes": "is read-only",
        "s3 bucket promote photos --yes": "is promoted",
        "s3 bucket replication photos": "photos  promoted",
        "s3 bucket compare photos": "is not replicated from this site",
        "s3 bucket switchover photos": "is not replicated from this site",
        "s3 heal --accept-orphans": "after their quarantine\nerror: no S3 server",
        "s3 rebuild --within 1ms": "not finished",
        "backup resume": "not silent",
        "backup list cluster://nas": "store-",
        "backup verify cluster://nas": ": verified",
        "backup prune cluster://nas": "deleted 0 backups",
        "backup restore-bucket cluster://nas photos": "there are no backups",
        "s3 bucket delete photos": "deleted",
        "s3 user list": "annkey",
        "s3 user delete ann": "annkey of ann revoked",
        "s3 status": "DISK",
        "s3 lost": "BUCKET",
        "s3 remove n9": "no disk or machine",
        "flaredb tenant create shop": "created",
        "flaredb tenant create hourly": "created",
        "flaredb tenant set shop --retention 30d --rollup 1h:hourly": "updated",
        "flaredb tenant set shop --rollup none --dry-run": "would update",
        f"flaredb tenant rules shop {tmp_path}/rules.yml": "1 rules",
        "flaredb tenant list": "60m:hourly",
        "flaredb tenant promote shop --yes": "waiting for 3 stores",
        "flaredb tenant replication shop --clear-refused": "waiting for 3 stores",
        "flaredb tenant compare shop": "waiting for 3 stores",
        "flaredb tenant switchover shop": "waiting for 3 stores",
        "flaredb tenant delete shop --yes": "deleted",
        "flaredb tenant delete hourly --yes": "deleted",
        "flaredb status": "REGION",
        "flaredb drain n9": "not registered",
        "pool remove absent": "no Ceph pool",
    }
    declared = Destination.of("nas", str(tmp_path / "nas"), key := tmp_path / "nas.key")
    rig.root.ok("backup", "key", key)
    rig.root.ok("backup", "run", declared.place, "--key-file", key, "--store-only", "--no-trial")
    rig.root.ok("kv", "put", PLACES + declared.id, msgspec.json.encode(declared).decode())
    for shell in (rig.root, rig.admin):
        rig.root.ok("s3", "user", "create", "ann", "--access-key", "annkey")
        for command, expected in script.items():
            assert expected in shell(*command.split()).output, command
    rig.admin.ok("backup", "destination", "delete", "nas", "--yes")
    assert "cluster.admin needs admin" in rig.sam("s3", "user", "list").stderr
    assert "as root on a machine" in rig.admin("cluster", "token").stderr


def _assert_same_view(rig: Rig, read) -> None:
    """Compare the administrator's view with root's. A difference counts unless root's own view changed meanwhile."""

    def agrees():
        direct, remote = read(rig.root), read(rig.admin)
        assert remote is not None
        assert remote == direct or read(rig.root) != direct
        return remote == direct

    wait_until(agrees, "the hosts' periodic reports stop changing")


def test_an_administrator_manages_hosts_and_sees_what_root_sees(rig: Rig) -> None:
    rig.sam.ok("vm", "create", "ticker", "mobile", *SMALL)
    for command in (
        *("host list", "host show h1", "host what-if", "host what-if h2", "host drain h1 --dry-run"),
        *("host balance --dry-run", "vm show mobile@shop", "vm list", "network status", "pool rebalance"),
    ):
        _assert_same_view(rig, lambda shell, command=command: shell.json(*command.split()))
    _assert_same_view(rig, lambda shell: shell.json("status")["hosts"])
    _assert_same_view(rig, lambda shell: shell("status").stdout.splitlines()[0])
    _assert_same_view(rig, lambda shell: [it["command"] for it in shell.json("doctor")])
    assert "mobile@shop" in rig.admin.ok("top")
    assert "default" in rig.admin.ok("pool", "list")

    host = rig.sam.json("vm", "show", "mobile")["host"]
    assert list(rig.admin.json("host", "drain", host, "--keep-disks")["moved"]) == ["mobile@shop"]
    assert rig.admin.json("host", "undrain", host, "--bring-back")["back"] == ["mobile@shop"]
    assert "still has VMs" in rig.admin("host", "remove", host).stderr

    for command in (
        "vm list",
        "host list",
        "host show " + host,
        "host what-if",
        "status",
        "top",
        "vm why-slow mobile@shop",
        "pool list",
        "task list",
    ):
        result = rig.sam("--project", "*", *command.split(), *(() if command == "top" else ("-o", "json")))
        assert result.stdout, command
        assert "payroll" not in result.output, command
    assert rig.sam("status").stdout.startswith("✓ Your VMs: 1 of 1 running; it would survive")
    rig.root.ok("vm", "create", "ticker", "filler", "--memory", "1010MiB")  # This takes the spare capacity.
    assert rig.sam.json("vm", "list") == rig.root.json("vm", "list", "--project", "shop")
    exposed = rig.sam("status")
    assert (exposed.exit_code, "1 would not survive" in exposed.stdout) == (ExitCode.FAILED, True), exposed.output
    assert "filler" not in exposed.output + rig.sam("host", "what-if").output + rig.sam.ok("host", "list", "-o", "json")
    rig.root.ok("vm", "delete", "filler", "--force")
    for command in (
        "vm start payroll@default",
        "host drain h1",
        "host balance",
        "host remove h1",
        "doctor",
        "pool rebalance",
        "pool adopt",
    ):
        refused = rig.sam(*command.split())
        assert (refused.exit_code, "role" in refused.stderr) == (ExitCode.NOT_EXECUTED, True), (command, refused.output)
    rig.sam.ok("vm", "delete", "mobile", "--force")


def test_a_broken_upload_leaves_no_image(rig: Rig) -> None:
    wrong = rig.sam("image", "import", "-", "--as", "piped", "--sha256", "0" * 64, input=IMAGE)
    assert (wrong.exit_code, "SHA-256" in wrong.stderr) == (ExitCode.NOT_EXECUTED, True)
    assert "needs admin" in rig.sam("image", "import", "-", "--as", "piped@default", input=IMAGE).stderr
    assert not [image for image in rig.root.json("image", "list") if image["name"].startswith("piped")]
    assert rig.sam.ok("image", "import", "-", "--as", "piped", input=IMAGE).startswith("piped@shop: raw")
    rig.sam.ok("image", "delete", "piped")


def test_a_project_admin_backs_up_and_restores_a_vm(rig: Rig) -> None:
    rig.sam.ok("vm", "create", "ticker", "db", *SMALL)
    made = rig.sam.json("vm", "backup", "create", "db")
    assert made["verified"]
    for command in ("hold", "release"):
        assert "needs admin" in rig.sam("vm", "backup", command, "db", made["name"]).stderr
    rig.sam.ok("vm", "delete", "db", "--force")
    assert rig.sam.json("vm", "backup", "list", "db") == [made]
    assert rig.sam("vm", "backup", "restore", "db", made["name"], "--as", "db@default").exit_code != 0
    assert rig.sam.ok("vm", "backup", "restore", "db", made["name"], "--as", "back", "--start").startswith(
        "restored back@shop"
    )
    wait_until(lambda: "boot" in rig.sam("vm", "console", "back", "--log").stdout, "the restored VM boots")
    rig.sam.ok("vm", "delete", "back", "--force")


def test_consoles_and_commands_survive_an_api_server_and_end_with_the_permission(rig: Rig, tmp_path: Path) -> None:
    olga = rig.add_user("olga", "operator", "shop")
    rig.sam.ok("vm", "create", "ticker", "desk", *SMALL, "--screen", "--network", "office")
    olga.ok("vm", "screen", "desk", "--screenshot", tmp_path / "desk.png")
    assert (tmp_path / "desk.png").read_bytes().startswith(b"\x89PNG")
    first = rig.apis[rig.servers_of(olga)[0]]
    vnc, forwarded = free_ports(2)

    def ticks(output: Path) -> list[int]:
        return [int(tick, 16) for tick in re.findall(rb"(?m)^T ?([0-9A-Fa-f]+)\r?\n", output.read_bytes())]

    def greeting() -> bytes:
        with socket.create_connection(("127.0.0.1", vnc), timeout=DEADLINE_S) as viewer:
            return viewer.recv(4)

    with (
        olga.started("vm", "console", "desk") as (console, serial),
        olga.started("vm", "list", "--watch") as (watch, events),
        olga.started("vm", "screen", "desk", "--port", vnc) as (_, screen),
        olga.started("vm", "forward", "desk", f"{forwarded}:80") as (_, forward),
    ):
        wait_until(lambda: bool(ticks(serial)) and b"desk@shop" in events.read_bytes(), "console and list output")
        wait_until(lambda: b"VNC viewer" in screen.read_bytes() and b"forwards" in forward.read_bytes(), "both listen")
        assert greeting() == b"RFB "

        first.kill()
        wait_until(lambda: not first.running, "the API server has exited")
        seen = len(ticks(serial))
        wait_until(lambda: len(ticks(serial)) > seen + 40, "the console continues")
        shown = ticks(serial)
        assert shown == list(range(shown[0], shown[0] + len(shown))), "output was lost or repeated"
        assert greeting() == b"RFB "
        with socket.create_connection(("127.0.0.1", forwarded), timeout=DEADLINE_S) as client:
            assert (
                client.recv(1) == b""
            )  # The ticker has no network stack, so its host's reason is all that can arrive.
        wait_until(lambda: b"forwarded connection closed" in forward.read_bytes(), explain=forward.read_text)
        olga.ok("vm", "migrate", "desk")
        wait_until(
            lambda: b"now runs on" in serial.read_bytes() and b"  vm  " in events.read_bytes(),
            "the move is followed",
        )

        rig.restart(first)
        os.kill(first.pid, signal.SIGSTOP)  # A frozen server accepts connections, and must not be sent the request.
        try:
            assert olga.json("vm", "pause", "desk")["state"] == "paused"
        finally:
            os.kill(first.pid, signal.SIGCONT)

        rig.admin.ok("iam", "unbind", "olga", "shop")
        assert (console.wait(DEADLINE_S), watch.wait(DEADLINE_S)) == (ExitCode.NOT_EXECUTED, ExitCode.NOT_EXECUTED)
        assert b"olga has no role" in serial.read_bytes()
        wait_until(lambda: greeting() == b"", "the API server of the screen has read the change too")
    rig.sam.ok("vm", "delete", "desk", "--force")
