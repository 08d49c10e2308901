"""The package etcd3gw, which speaks etcd's JSON gateway, against one member: HOST PORT. Prints each check that passed.

A program of its own, because its packages are not those of the tests.
"""

import sys
import threading

from etcd3gw import client as connect

HOST, PORT = sys.argv[1:]


def keys(client):
    assert client.create("gw/a", "1")
    assert not client.create("gw/a", "2")
    assert client.replace("gw/a", "1", "2")
    assert client.get("gw/a") == [b"2"]
    assert client.delete("gw/a")


def leases(client):
    lease = client.lease(ttl=60)
    client.put("gw/alive", "here", lease)
    assert lease.keys() == [b"gw/alive"]
    assert lease.refresh() == 60
    assert 0 < lease.ttl() <= 60
    assert lease.revoke()
    assert client.get("gw/alive") == []


def locks(client):
    with client.lock("gw", ttl=60) as lock:
        assert lock.is_acquired()
        assert not client.lock("gw", ttl=60).acquire()
        assert lock.refresh() == 60
    assert client.lock("gw", ttl=60).acquire()


def watches(client):
    events, cancel = client.watch_prefix("gw/watched/")
    try:
        client.put("gw/watched/a", "1")
        client.delete("gw/watched/a")
        put, delete = next(events), next(events)
    finally:
        cancel()
    assert (put["kv"]["key"], put["kv"]["value"]) == (b"gw/watched/a", b"1")
    assert delete["type"] == "DELETE"


def watches_for_one_event(client):
    revision = int(client.status()["header"]["revision"])
    writing = threading.Timer(0.1, client.put, ("gw/once", "now"))
    writing.start()
    assert client.watch_once("gw/once", timeout=30, start_revision=revision)["kv"]["value"] == b"now"
    writing.join()


for check in (keys, leases, locks, watches, watches_for_one_event):
    check(connect(host=HOST, port=int(PORT), timeout=30))
    print(check.__name__)
