"""The first machine of a new cluster, which chooses its store members, and has excluded a second machine from that."""

import os
import shutil

from user_machine import OPEN_S, PLASMA, wait_for

from . import machine
from .common import CENTURY_DAYS, pick, same
from .machine import ADDRESS, PASSWORD, PLACE


def look(cloud):
    return {
        "store": cloud.json("cluster", "store", "show"),
        "machines": [pick(each, "name", "address") for each in cloud.json("cluster", "members", codes=(0, 1))],
    }


def make(cloud):
    config, pki = cloud.data / "etc/server.toml", cloud.data / "etc/pki"
    os.environ["PLASMA_SERVER_CONFIG"] = str(config)
    cloud.run("pki", "init", pki, "--days", CENTURY_DAYS)
    with machine.take_turns():
        words = ["--name", "n1", "--address", ADDRESS, "--data-dir", cloud.data / "var", "--roles", "store"]
        words += ["--admin", "ann", "--admin-password-file", cloud.file("password", PASSWORD)]
        first = cloud.start("init", [*PLASMA, "cluster", "init", *map(str, words)])
        wait_for("the cloud runs", lambda: "plasma cluster join" in first.log.read_text(), first, 3 * OPEN_S)
        token = next(word for word in cloud.run("cluster", "token").split() if len(word) > 60)
        words = [
            token,
            "--name",
            "n2",
            "--address",
            "127.92.0.2",
            "--data-dir",
            str(cloud.folder / "n2"),
            "--roles",
            "pool",
        ]
        environment = {**os.environ, "PLASMA_SERVER_CONFIG": str(cloud.folder / "n2/etc/server.toml")}
        second = cloud.start("join", [*PLASMA, "cluster", "join", *words], env=environment)
        wait_for("the second machine joins", lambda: "has joined" in second.log.read_text(), second, 3 * OPEN_S)
        wait_for("the second machine is excluded", lambda: [cloud.run("cluster", "store", "remove", "n2", "--force")])
        machine.stop(cloud, second)
        cloud.run("pki", "issue", "ann", "--dir", pki, "--client", "--days", CENTURY_DAYS - 2)
        seen = wait_for("only n1 runs", lambda: (now := look(cloud))["store"]["ca_key"] == ["n1"] and now)
        machine.stop(cloud, first)
        hosts = ["--host", ADDRESS, "--host", "127.0.0.1", "--host", "n1"]
        cloud.run("pki", "issue", "n1", "--dir", pki, *hosts, "--renew", "--days", CENTURY_DAYS - 2)
    same({"automatic": True, "members": ["n1"], "excluded": ["n2"]}, seen["store"])
    config.write_text(config.read_text().replace(str(cloud.data), PLACE))
    shutil.rmtree(cloud.data / "var/server/log", ignore_errors=True)
    for log in cloud.data.rglob("*.log"):
        log.unlink()
    return {"seen": seen, "links": machine.take_links(cloud.data)}


def check(cloud, expected):
    config = cloud.data / "etc/server.toml"
    config.write_text(config.read_text().replace(PLACE, str(cloud.data)))
    os.environ["PLASMA_SERVER_CONFIG"] = str(config)
    for link, to in expected["links"].items():
        (cloud.data / link).symlink_to(cloud.data / to)
    for key in cloud.data.glob("etc/pki/*.key"):
        key.chmod(0o600)
    with machine.take_turns():
        server = machine.serve(cloud)
        try:
            same(expected["seen"], wait_for("n1 has reported", lambda: (now := look(cloud))["store"]["ca_key"] and now))
        finally:
            machine.stop(cloud, server)
    return "automatic membership stays on, and the excluded machine stays excluded"
