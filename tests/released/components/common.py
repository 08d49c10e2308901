"""Servers, requests and the comparison, for all components. Only what users have: `plasma`, HTTP, qemu-img."""

import contextlib
import hashlib
import json
import os
import subprocess
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from user_machine import OPEN_S, PLASMA, Machine, Wrong, free_port, run_process, wait_for

from plasmacloud.vmc.qemu_programs import find_qemu

CENTURY_DAYS = 36500
WITHIN = f"{OPEN_S:.0f}s"

UNENCRYPTED = {"PLASMA_BACKUP_RUN_UNENCRYPTED": "true"}
"""The option ``--unencrypted``, in the form that the releases without it ignore."""


def forget_settings(home):
    """Hide the user's logins and the machine's own cloud from the commands that follow."""
    for name in [
        name for name in os.environ if name.startswith(("PLASMA_", "AWS_", "MINIO_", "XDG_CONFIG", "XDG_STATE"))
    ]:
        if name not in ("PLASMA_COMPILED", "PLASMA_PORT_RANGE", "PLASMA_QEMU", "PLASMA_ACCELERATOR"):
            del os.environ[name]
    os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))
    os.environ.update(HOME=str(home), PLASMA_SERVER_CONFIG=str(home / "no-server.toml"), PLASMA_TIMEOUT=WITHIN)
    home.mkdir(exist_ok=True)


def http(method, url, body=None, headers=None, tls=None):
    """(status, headers, bytes). A body that is not bytes goes as JSON."""
    headers = dict(headers or {})
    if body is not None and not isinstance(body, bytes):
        body, headers["content-type"] = json.dumps(body).encode(), "application/json"
    handlers = [urllib.request.ProxyHandler({}), *([urllib.request.HTTPSHandler(context=tls)] if tls else [])]
    try:
        answer = urllib.request.build_opener(*handlers).open(
            urllib.request.Request(url, body, headers, method=method), timeout=OPEN_S
        )
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, {name.lower(): value for name, value in answer.headers.items()}, answer.read()


def call(method, url, body=None, headers=None, tls=None):
    """The JSON of a call that must succeed."""
    status, _, said = http(method, url, body, headers, tls)
    if status // 100 != 2:
        raise Wrong(f"{method} /{url.split('/', 3)[3][:80]} answers {status}: {said[:300].decode(errors='replace')}")
    return json.loads(said) if said else None


def sha(data):
    return hashlib.sha256(data).hexdigest()


def lines(title, size):
    """Bytes that tell their place, and pack well."""
    block = "".join(f"{title} {n:03d}\n" for n in range(251)).encode()
    return b"".join(b"%d:" % n + block for n in range(size // len(block) + 1))[:size]


def pick(record, *names):
    return {name: record[name] for name in names}


def without(value, *names):
    """JSON without the fields that tell of now, at any depth."""
    if isinstance(value, dict):
        return {name: without(inner, *names) for name, inner in value.items() if name not in names}
    return [without(inner, *names) for inner in value] if isinstance(value, list) else value


def same(stored, found, path=()):
    """Raises `Wrong` at the first difference. Records may have more fields; lists have the same elements."""
    where = " › ".join(map(str, path))
    if isinstance(stored, dict) and isinstance(found, dict):
        for name, value in stored.items():
            if name not in found:
                raise Wrong(f"{where} lacks {name!r}")
            same(value, found[name], (*path, name))
    elif isinstance(stored, (list, tuple)) and isinstance(found, (list, tuple)) and len(stored) == len(found):
        for at, (old, new) in enumerate(zip(stored, found, strict=True)):
            same(old, new, (*path, at))
    elif stored != found:
        raise Wrong(f"{where} is {json.dumps(found)[:200]}, stored was {json.dumps(stored)[:200]}")


def last_logs(folder):
    told = ((log.name, log.read_text(errors="replace").splitlines()[-8:]) for log in sorted(folder.glob("*.log")))
    return "\n".join(f"{name}: {line[:260]}" for name, last in told for line in last)


def address():
    return f"127.0.0.1:{free_port()}"


class Cloud(Machine):
    """Servers on free ports of loopback. What a user keeps is in ``data``, logs are beside it."""

    def __init__(self, folder, checkout, release=None):
        super().__init__(folder, checkout)
        self.release = release  # The version that stored the data; None stands for this one.
        self.data = folder / "content"
        self.data.mkdir(exist_ok=True)
        self.endpoint = None

    def attempt(self, *words, env=None):
        """[exit status, output, errors] of a `plasma` command."""
        env = {**({"PLASMA_ENDPOINTS": self.endpoint} if self.endpoint else {}), **(env or {})}
        result = run_process(*words, env=env, input="", timeout=2 * OPEN_S)
        return result.returncode, result.stdout, result.stderr

    def run(self, *words, codes=(0,), env=None):
        """Run a command and return its output. Its exit status must be one of ``codes``."""
        code, said, errors = self.attempt(*words, env=env)
        if code not in codes:
            told = " / ".join((errors.strip() or said.strip()).splitlines()[-4:])
            raise Wrong(f"`plasma {' '.join(map(str, words[:3]))} …` ended with {code}: {told}")
        return said

    def json(self, *words, **more):
        return json.loads(self.run(*words, "-o", "json", **more))

    def file(self, name, content):
        """One that is not kept."""
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    def service(self, label, *words, env=None):
        command = [*PLASMA, *map(str, words), "--endpoints", self.endpoint]
        return self.start(label, command, env={**os.environ, **(env or {})})

    def ready(self, process, url, page="/readyz"):
        wait_for(f"{process.log.stem} serves", lambda: http("GET", url + page)[0] == 200, process)
        return url

    def store(self, folder=None, name="n1", peer=None):
        self.endpoint = address()
        places = ["--listen-client", self.endpoint, "--listen-peer", peer or address()]
        folder = folder or self.data / "store"
        # A long election timeout lengthens the servers' leases. It would delay only the first start of a member.
        timers = ["--election-timeout", "5s", "--heartbeat-interval", "200ms"]
        if not folder.exists():
            founder = self.serve(name, "--data-dir", folder, *places)
            self.ready(founder, f"http://{self.endpoint}", "/health")
            self.stop(founder)
        member = self.serve(name, "--data-dir", folder, *places, *timers)
        self.url = self.ready(member, f"http://{self.endpoint}", "/health")
        return member

    def api(self, label, *words):
        """A server of HTTP that keeps nothing; its URL."""
        at = address()
        return self.ready(self.service(label, *words, "--listen", at), f"http://{at}")

    def kill(self, *processes):
        for process in processes:
            process.kill()
            process.wait()
            self.started.remove(process)

    def shut_down(self):
        """Stop the servers cleanly, one at a time and the store last."""
        while self.started:
            self.stop(self.started[-1])

    def qemu_img(self, *words):
        qemu = find_qemu()
        command = [qemu.img, *map(str, words)]
        subprocess.run(command, env=qemu.full_environment(), check=True, capture_output=True, timeout=OPEN_S)


@contextlib.contextmanager
def new_cloud():
    """Yield an empty `Cloud` in a temporary folder, and stop its servers afterwards."""
    with tempfile.TemporaryDirectory(prefix="released-") as folder:
        forget_settings(Path(folder, "home"))
        cloud = Cloud(Path(folder), Path.cwd())
        try:
            yield cloud
        finally:
            print(last_logs(cloud.folder))
            while cloud.started:  # The store stops last, or the other servers would wait for it.
                cloud.stop(cloud.started[-1], clean=False)
