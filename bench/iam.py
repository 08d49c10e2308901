"""Who calls and what he may do, decided in a service: against PyJWT with casbin; and log-ins at an identity server.

Run: ``./dev bench iam`` (a minute). 10,000 users in 500 groups, each with a role. Both sides are told the same and are
asked the same in alternating rounds, in this process; CPU time counts. Each question is a token, and whether its user
may do something. *New* tokens are seen for the first time; else callers come again, as they do in a service. casbin
comes from its locked wheel into ``build/`` at the first run.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from bench.harness import BenchError, busy_machine, chainfire_cluster, memory_of, percentile, process_cpu_s, tail
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import KeyValue
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.identity import records
from plasmacloud.identity.access_tokens import AUDIENCE, LIFETIME_S, Claims, sign, thumbprint
from plasmacloud.identity.decisions import NEEDED, decide
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import Binding, Group, Policy, PublicKey, Realm, Role, Served, User
from plasmacloud.identity.verifier import Verifier

ROOT = Path(__file__).parents[1]
SEEN, NEW, PAIR = "IAM", "IAM, new tokens", "PyJWT + casbin"
USERS, GROUP_OF, PROJECTS = 10_000, 20, 100
ISSUER = "urn:plasma:iam:bench"
PASSWORD = "correct horse"
CASBIN_MODEL = """
[request_definition]
r = sub, dom, act
[policy_definition]
p = sub, act
[role_definition]
g = _, _, _
[policy_effect]
e = some(where (p.eft == allow))
[matchers]
m = r.act == p.act && g(r.sub, p.sub, r.dom)
"""


# The same installation for both


def user(number: int) -> str:
    return f"user-{number}"


def project(number: int) -> str:
    return f"project-{number % PROJECTS}"


class Copy(msgspec.Struct):
    """As a mirror of the store."""

    view: Mapping[str, KeyValue]
    age_s: float = 0.0


class Installation:
    """The records of all users, who are operators of a project each, and ``policies``."""

    def __init__(self, policies: Sequence[str] = ()) -> None:
        self.private = ec.generate_private_key(ec.SECP256R1())
        numbers = self.private.public_key().public_numbers()
        x, y = (urlsafe_b64encode(each.to_bytes(32)).rstrip(b"=").decode() for each in (numbers.x, numbers.y))
        self.kid = thumbprint(x, y)
        found: dict[str, msgspec.Struct] = {
            records.REALM: Realm(issuer=ISSUER),
            records.SERVED: Served(at_s=time.time()),
            records.KEYS + self.kid: PublicKey(kid=self.kid, x=x, y=y, signs_from_s=0),
        }
        for number in range(USERS):
            binding = Binding(project=project(number), subject=user(number), role=Role.OPERATOR)
            found |= {records.USERS + user(number): User(name=user(number), epoch="1"), binding.key: binding}
        for number in range(USERS // GROUP_OF):
            members = tuple(map(user, range(number * GROUP_OF, (number + 1) * GROUP_OF)))
            found[f"{records.GROUPS}group-{number}"] = Group(name=f"group-{number}", members=members)
        for number, text in enumerate(policies):
            found[f"{records.POLICIES}policy-{number}"] = Policy(name=f"policy-{number}", text=text)
        self.copy = Copy(
            {key: KeyValue(key.encode(), msgspec.json.encode(found[key]), 1, 1, 1, 0) for key in sorted(found)}
        )

    def token(self, number: int) -> str:
        now_s = int(time.time())
        times = {"iat": now_s, "nbf": now_s, "exp": now_s + LIFETIME_S}
        claims = Claims(iss=ISSUER, sub=user(number), aud=AUDIENCE, jti=str(number), epoch="1", **times)
        return sign(claims, self.kid, self.private)


def bring_casbin() -> Any:
    """The module. Raises `BenchError`."""
    place = ROOT / "build" / "bench-casbin"
    if not (place / "casbin").is_dir():
        print("bringing casbin, once", file=sys.stderr)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
        lock = ["--require-hashes", "-r", str(ROOT / "bench" / "casbin.lock"), "--target", str(place)]
        done = subprocess.run([*pip, *lock], capture_output=True, text=True, timeout=300, check=False)
        if done.returncode:
            raise BenchError("casbin cannot be installed", hint=done.stderr[-500:])
    sys.path.append(str(place))
    import casbin

    return casbin


def casbin_enforcer(casbin: Any) -> Any:
    """Told the same: who has which role where, and what each role may do."""
    model = casbin.Model()
    model.load_model_from_text(CASBIN_MODEL)
    enforcer = casbin.Enforcer(model)
    ranks = list(Role)
    enforcer.add_policies([[role, action] for action, least in NEEDED.items() for role in ranks[ranks.index(least) :]])
    enforcer.add_grouping_policies([[user(number), Role.OPERATOR, project(number)] for number in range(USERS)])
    return enforcer


# Decisions


def cpu_us(ask: Callable[[int], bool], count: int) -> float:
    """CPU time of one question."""
    begun = time.process_time()
    for number in range(count):
        assert ask(number)
    return (time.process_time() - begun) / count * 1e6


def compare_callers(count: int, rounds: int) -> None:
    """The two side by side; ours with tokens that were seen before, and with new ones."""
    here = Installation()
    enforcer = casbin_enforcer(bring_casbin())
    public = here.private.public_key()
    tokens = [here.token(number) for number in range(count)]

    def ours(verifier: Verifier) -> Callable[[int], bool]:
        def ask(number: int) -> bool:
            return verifier.decide(verifier.identify(tokens[number]), "vm.start", project(number)).allowed

        assert verifier.directory.users
        return ask

    def pair(number: int) -> bool:
        claims = jwt.decode(tokens[number], public, algorithms=["ES256"], audience=AUDIENCE, issuer=ISSUER)
        return bool(enforcer.enforce(claims["sub"], project(number), "vm.start"))

    samples: dict[str, list[float]] = {SEEN: [], NEW: [], PAIR: []}
    for _ in range(rounds):
        ask = ours(Verifier(here.copy))
        samples[NEW].append(cpu_us(ask, count))
        samples[SEEN].append(cpu_us(ask, count))
        samples[PAIR].append(cpu_us(pair, count))
    medians = {name: statistics.median(each) for name, each in samples.items()}
    print(f"{'verify and authorize':<34}{'CPU µs':>9}{'per CPU second':>16}{'ratio':>8}")
    for name, each in medians.items():
        print(f"{name:<34}{each:>9.1f}{1e6 / each:>16,.0f}{medians[PAIR] / each:>7.1f}x", flush=True)


def measure_policies(count: int) -> None:
    """Decisions about as many users and things, first new ones, then the same again."""
    general = [
        f'forbid(principal, action == Action::"vm.start", resource) when {{ resource.name like "kept-{number}-*" }};'
        for number in range(10)
    ]
    special = [
        f'forbid(principal in Group::"group-{number % (USERS // GROUP_OF)}", action, resource in '
        f'Project::"{project(number)}") when {{ resource.name like "prod-*" }};'
        for number in range(1000 - len(general))
    ]
    print(f"\n{'decisions under policies':<34}{'p50 µs':>9}{'p99 µs':>9}{'max µs':>9}   CPU time")
    for title, policies in (("10, all apply", general), ("1,000, 10 to 12 apply", general + special)):
        directory = Verifier(Installation(policies).copy).directory
        for again in ("", ", asked again"):
            times = sorted(_decision_us(directory, number) for number in range(count))
            shares = "".join(f"{percentile(times, share):>9.0f}" for share in (0.5, 0.99, 1))
            print(f"{title + again:<34}{shares}", flush=True)


def _decision_us(directory: Directory, number: int) -> float:
    who, where = user(number * 7 % USERS), project(number * 7)
    begun_ns = time.thread_time_ns()
    decision = decide(directory, who, "vm.start", where, f"web-{number}")
    took_us = (time.thread_time_ns() - begun_ns) / 1e3
    assert decision.allowed, decision.why
    return took_us


def measure_changes(rounds: int) -> None:
    """What every service does when somebody has changed an identity."""
    here = Installation()
    times = []
    for _ in range(rounds):
        begun = time.process_time()
        assert len(Verifier(here.copy).directory.users) == USERS
        times.append((time.process_time() - begun) * 1e3)
    print(f"\na change of identities costs each service {statistics.median(times):.0f} ms of CPU time")


# Log-ins


async def log_in(url: str, clients: int, seconds: float) -> tuple[int, int]:
    """So many type their password again and again: how many were let in, and how many were told to come back later."""
    parsed = parse_url(f"{url}/v1/token")
    body = json.dumps({"grant_type": "password", "username": "ann", "password": PASSWORD}).encode()
    end = time.monotonic() + seconds
    done = busy = 0

    async def client() -> None:
        nonlocal done, busy
        while time.monotonic() < end:
            answer = await fetch("POST", parsed, body=body, timeout_s=60)
            done += answer.status == 200
            if answer.status != 200:
                busy += 1
                await asyncio.sleep(1)

    await asyncio.gather(*(client() for _ in range(clients)))
    return done, busy


def measure_logins(seconds: float) -> None:
    """At one identity server, on a store of three members."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        store = chainfire_cluster(directory)
        (port,) = free_ports(1)
        url = f"http://127.0.0.1:{port}"
        endpoints = ["--endpoints", ",".join(f"127.0.0.1:{each.client}" for each in store.ports)]
        plasma = [sys.executable, "-m", "plasmacloud", "iam"]
        serve = [*plasma, "serve", "--listen", f"127.0.0.1:{port}", *endpoints]
        server = ManagedProcess("iam", serve, log_path=directory / "iam.log")
        try:
            store.start()
            init = [*plasma, "init", "ann", "--new-password-file", "-", *endpoints]
            subprocess.run(init, input=PASSWORD, text=True, check=True, stdout=subprocess.DEVNULL, timeout=60)
            server.start()
            asyncio.run(wait_for(url, server))
            print(f"\n{'log-ins':<34}{'per s':>9}{'CPU ms':>9}{'refused':>9}{'MiB':>9}")
            for clients in (1, 20, 300):
                cpu_s, begun = process_cpu_s(server.pid), time.monotonic()
                done, busy = asyncio.run(log_in(url, clients, seconds))
                took_s, spent_ms = time.monotonic() - begun, (process_cpu_s(server.pid) - cpu_s) * 1e3
                memory = memory_of(server.pid).resident
                title = f"{clients} at once"
                print(f"{title:<34}{done / took_s:>9.1f}{spent_ms / done:>9.0f}{busy:>9}{memory:>9.0f}", flush=True)
        finally:
            server.stop()
            store.stop()


async def wait_for(url: str, server: ManagedProcess) -> None:
    """Raises `BenchError` when it does not serve."""
    deadline = time.monotonic() + 30
    while True:
        try:
            await fetch("GET", parse_url(f"{url}/livez"), timeout_s=5)
            return
        except HttpFailed:
            if not server.running or time.monotonic() > deadline:
                raise BenchError("the identity server does not serve", hint=tail(server.log_path)) from None
        await asyncio.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=3000, help="questions in each round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=6.0, help="of log-ins, for each number of clients")
    arguments = parser.parse_args()
    if warning := busy_machine():
        print(warning)
    compare_callers(arguments.count, arguments.rounds)
    measure_policies(arguments.count)
    measure_changes(arguments.rounds)
    measure_logins(arguments.seconds)


if __name__ == "__main__":
    main()
