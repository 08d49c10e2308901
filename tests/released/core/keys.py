"""Read a key-value store through its JSON gateway and compare the content with what was stored."""

import base64
import hashlib
import json

from user_machine import (
    Wrong,
    ask,
    request,
)


def b64(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def listing(url, tls=None, revision=0):
    """(revision, {key: record}) of everything. Keys and short values are base64, long values their SHA-256."""
    said = ask(f"{url}/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "revision": revision}, tls)
    found = {}
    for kv in said.get("kvs", []):
        value = kv.get("value", "")
        if len(value) > 200:
            value = "sha256 " + hashlib.sha256(base64.b64decode(value)).hexdigest()
        numbers = [int(kv.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease")]
        found[kv["key"]] = [value, *numbers]
    if len(found) != int(said.get("count", 0)):
        raise Wrong(f"{url}: {len(found)} of {said.get('count')} keys")
    return int(said["header"]["revision"]), found


def digest(found):
    return hashlib.sha256(json.dumps(found, sort_keys=True).encode()).hexdigest()


def hash_kv(url, revision, tls=None):
    said = ask(f"{url}/v3/maintenance/hash", {"revision": revision}, tls)
    return [said["hash"], int(said.get("compact_revision", 0))]


def describe(url, past=(), tls=None):
    """What `check_content` looks for: everything that is stored now, and what it was at earlier revisions."""
    revision, found = listing(url, tls)
    return {
        "revision": revision,
        "hash_kv": hash_kv(url, revision, tls),
        "past": {str(at): digest(listing(url, tls, at)[1]) for at in past},
        "keys": found,  # [value, create revision, mod revision, version, lease]
    }


def check_content(url, expected, tls=None):
    revision, found = listing(url, tls)
    compare_keys(found, expected["keys"])
    if revision != expected["revision"]:
        raise Wrong(f"revision {revision}, stored was {expected['revision']}")
    hashed = hash_kv(url, revision, tls)
    if hashed != expected["hash_kv"]:
        raise Wrong(f"HashKV {hashed}, stored was {expected['hash_kv']}")
    for at, before in expected["past"].items():
        if digest(listing(url, tls, int(at))[1]) != before:
            raise Wrong(f"the state as of revision {at} is another one")
    compacted = expected["hash_kv"][1]
    if compacted > 1 and request(f"{url}/v3/kv/range", {"key": "AA==", "revision": compacted - 1}, tls)[0] == 200:
        raise Wrong(f"revision {compacted - 1} can be read, although {compacted} was compacted")


def compare_keys(found, expected):
    for key in sorted(found.keys() | expected.keys()):
        if found.get(key) != expected.get(key):
            shown = base64.b64decode(key).decode(errors="backslashreplace")[:60]
            raise Wrong(f"key {shown!r} is {found.get(key, 'missing')}, stored was {expected.get(key, 'nothing')}")


def check_writable(url, revision, tls=None):
    said = ask(f"{url}/v3/kv/put", {"key": b64("released-data"), "value": b64("opened")}, tls)
    if int(said["header"]["revision"]) != revision + 1:
        raise Wrong(f"the first write has revision {said['header']['revision']} after {revision}")
