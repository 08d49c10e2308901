"""The IAM rig: the deployment, callers with tokens, administrators and a continuous login loop."""

import asyncio
import time
from base64 import urlsafe_b64decode
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.identity.records import Project
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.iam.administrators import KEY_PREFIX, NAME, Administrator, Administrators
from plasmacloud.lab.targets.iam.callers import Caller, Callers
from plasmacloud.lab.targets.iam.deployment import SERVERS, SERVICE, Site
from plasmacloud.lab.targets.iam.observations import (
    LOGINS,
    REQUESTS,
    REVOCATIONS,
    STATES,
    Entry,
    LoginAttempt,
    Revocation,
    State,
)
from plasmacloud.lab.targets.iam.servers import Login
from plasmacloud.lab.targets.stores import wait_for_leader
from plasmacloud.verify.events import LeaderSeen, NodeRestarted, NodeStarted
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.observations import KeyRecord, Reading

START_S: Final = 60.0
PEOPLE: Final = 3
"""The number of callers that log in with a password."""
MACHINES: Final = 3
"""The number of callers that use an API token."""
_CHANGES: Final = "/plasmacloud/iam/v1/public/changes"
_KEYS: Final = "/plasmacloud/iam/v1/public/keys/"
_PASSWORD: Final = "as good as any other"
_PERIOD_S: Final = 0.2
_LOGIN_PERIOD_S: Final = 1.0
_LOGIN_S: Final = 15.0
"""The login timeout. Password hashing is deliberately slow, and much slower on a busy machine."""
_ASK_S: Final = 5.0
_POLL_S: Final = 0.05


class IamRig(BaseRig):
    """Runs the IAM deployment under load. Nothing runs until `start_all` is called."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, site: Site) -> None:
        super().__init__(plan, recorder)
        self.site = site
        self._login = Login(site.servers(), NAME, site.password)
        self.workload: Administrators = Administrators(site.servers, self._login, recorder, plan, site.slowdown)
        self._slowdown = site.slowdown
        self.callers = Callers(site.ports[SERVICE], _PERIOD_S * self._slowdown, partial(recorder.buffer, REQUESTS))
        self.known: list[Caller] = []
        """The callers that the service must admit."""
        self.administrator = Administrator(site.servers(), self._login, _ASK_S * self._slowdown)
        self.client = Client(site.endpoints)
        self.newest_login = LoginAttempt(0, 0, 0, "no login has completed yet")

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """Start the store, the servers, the service and all workloads, and wait until everything works."""
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        self.doing("starting the store")
        for name in self.site.store.names:
            self.start(name)
        await self.store_leader()
        self.doing("starting the identity servers")
        self._must(await self.site.initialize())
        for name in (*SERVERS, SERVICE):
            self.start(name)
        await self.serving(*SERVERS, SERVICE)
        self._must(await self.site.log_in())
        self.doing("creating users")
        for number in range(1, PEOPLE + 1):
            name = f"person-{number}"
            await self.add_user(name, password=_PASSWORD)
            login = Login(self.site.servers(), name, _PASSWORD)
            await login.renew(timeout=_LOGIN_S)
            self.known.append(Caller(name, login=login))
        for number in range(1, MACHINES + 1):
            self.known.append(await self.add_machine(f"machine-{number}"))
        for caller in self.known:
            self.callers.add(caller)
        self.workload.start()
        self._tasks.append(asyncio.create_task(self._login_loop()))
        await self.wait_until_healthy()

    def start(self, name: str) -> int:
        node = self.site.store.nodes.get(name)
        if node is not None:
            node.start()
            process, incarnation = node.process, node.incarnation
        else:
            process, incarnation = self.site.programs[name], 1
            process.start()
        self.record(NodeStarted, node=name, pid=process.pid, incarnation=incarnation)
        return process.pid

    async def restart(self, *names: str) -> None:
        """Restart killed processes, and wait until the identity servers among them listen."""
        for name in names:
            old = self.site.processes()[name].pid
            self.record(NodeRestarted, node=name, old_pid=old, new_pid=self.start(name))
        await self.serving(*(name for name in names if name in SERVERS))

    async def stop(self) -> None:
        """Stop all workloads and processes, whatever state they are in."""
        self.cancel_tasks()
        try:
            await self.workload.abort()
            await self.callers.stop()
            self.administrator.close()
            await self.client.close()
        finally:
            self.record_unexpected_exits(self.site.processes())
            self.site.close()
            self.recorder.flush()

    def _must(self, done: tuple[int, str]) -> None:
        status, printed = done
        if status:
            raise WaitTimeout(f"an administrator command exited with status {status}: {printed}")

    # -- observations ------------------------------------------------------------------------------------------

    def state(self, state: State) -> None:
        """Record the period of a fault."""
        self.recorder.append(STATES, state)

    async def _login_loop(self) -> None:
        """Log in with a password at regular intervals."""
        servers = self.site.servers()
        loop = asyncio.get_running_loop()
        while True:
            begun = loop.time()
            sent_ns, problem = time.monotonic_ns(), ""
            try:
                await Login(servers, "person-1", _PASSWORD).renew(timeout=_LOGIN_S)
            except AttemptFailed as failed:
                problem = str(failed)
            self.newest_login = LoginAttempt(self.trial, sent_ns, time.monotonic_ns(), problem)
            self.recorder.append(LOGINS, self.newest_login)
            await asyncio.sleep(max(0.0, begun + _LOGIN_PERIOD_S * self._slowdown - loop.time()))

    # -- administration ----------------------------------------------------------------------------------------

    async def add_user(self, name: str, *, password: str = "") -> None:
        """Create a user who may read VMs. Without a password, it is a machine user."""
        body = {"password": password} if password else {"machine": True}
        patient = Administrator(self.administrator.servers, self._login, START_S)  # Password checks take CPU time.
        await patient.ask("POST", f"/v1/users/{name}", body)
        await self.administrator.ask("PUT", f"/v1/bindings/default/{name}", {"role": "viewer"})

    async def add_machine(self, name: str) -> Caller:
        """Create a machine user and return a caller with its API token."""
        await self.add_user(name)
        made = await self.administrator.ask("POST", "/v1/api-tokens", {"user": name})
        return Caller(name, str(msgspec.convert(made, dict[str, object])["token"]))

    async def disable(self, caller: Caller) -> bool:
        """Disable the caller's user, record the attempt, and return whether it was acknowledged."""
        sent_ns, outcome, problem = time.monotonic_ns(), Outcome.OK, ""
        try:
            await self.administrator.ask("POST", f"/v1/users/{caller.name}/disable")
        except AttemptFailed as failed:
            outcome, problem = failed.outcome, str(failed)
        self.recorder.append(
            REVOCATIONS, Revocation(self.trial, caller.name, sent_ns, time.monotonic_ns(), outcome, problem)
        )
        return outcome is Outcome.OK

    async def keys(self) -> frozenset[str]:
        """Return the IDs of the keys that services verify signatures with."""
        answer = await self.administrator.servers.ask("GET", "/.well-known/jwks.json", timeout=_ASK_S)
        return frozenset(key["kid"] for key in answer.json()["keys"])

    async def signing_key(self) -> str:
        login = Login(self.administrator.servers, "person-1", _PASSWORD)
        await login.renew(timeout=_LOGIN_S)
        head = login.token.partition(".")[0]
        return str(msgspec.json.decode(urlsafe_b64decode(head + "=" * (-len(head) % 4)))["kid"])

    async def age_keys(self, *, days: float) -> None:
        """Make the stored keys ``days`` older. Like every IAM change, this also rewrites the change marker key."""
        while True:
            changes = (await self.client.get(_CHANGES)).kvs[0]
            keys = (await self.client.get(_KEYS, prefix=True)).kvs
            aged = [put(kv.key, _aged(kv.value, days)) for kv in keys]
            txn = Txn().when(mod_revision(_CHANGES) == changes.mod_revision).then(put(_CHANGES, changes.value), *aged)
            if (await self.client.txn(txn)).succeeded:
                return

    async def read_back(self) -> None:
        """Read the workload's projects back through each identity server and record them."""
        began_ns = time.monotonic_ns()
        nodes: dict[str, list[KeyRecord]] = {}
        missing: dict[str, str] = {}
        for name in SERVERS:
            one = Administrator(self.site.servers(name), self._login, _ASK_S * self._slowdown)
            try:
                found = msgspec.convert(await one.ask("GET", "/v1/projects"), list[Project])
            except AttemptFailed as failed:
                missing[name] = str(failed)
            else:
                ours = [each for each in found if each.name.startswith(KEY_PREFIX)]
                nodes[name] = [KeyRecord(each.name, each.description, 1, 1, 1) for each in ours]
            finally:
                one.close()
        self.recorder.reading(Reading("final", KEY_PREFIX, 0, began_ns, nodes, missing))

    # -- conditions --------------------------------------------------------------------------------------------

    async def store_leader(self) -> str:
        """Wait for the store to have a leader and return its name. Raises `WaitTimeout`."""
        name, status = await wait_for_leader(self.site.store, START_S)
        self.record(LeaderSeen, node=name, member=status.leader, term=status.raftTerm)
        return name

    async def serving(self, *names: str) -> None:
        """Wait until the named processes respond to ``/livez``."""

        async def answer() -> bool:
            for name in names:
                link = HttpLink("127.0.0.1", self.site.ports[name])
                try:
                    if (await link.request("GET", "/livez", timeout=1.0)).status != 200:
                        return False
                except AttemptFailed:
                    return False
                finally:
                    link.drop()
                self.site.listening.add(name)
            return True

        await self.poll(answer, what=f"{', '.join(names)} to respond")

    async def wait_until_healthy(self) -> None:
        """Wait until each caller's request, a login and a change, all sent after this call, have succeeded."""
        since_ns = time.monotonic_ns()

        def well() -> bool:
            newest = [caller.newest for caller in self.known]
            answered = all(
                each is not None and each.sent_ns > since_ns and each.entry is Entry.LET_IN and not each.problem
                for each in newest
            )
            logged_in = self.newest_login.sent_ns > since_ns and not self.newest_login.problem
            return answered and logged_in and self.workload.newest_invoke_acknowledged_ns > since_ns

        if not await self.callers.wait(well, timeout=self.plan.recovery_deadline_s):
            raise WaitTimeout(
                f"requests, logins and changes did not all recover within {self.plan.recovery_deadline_s:g} s",
                hint=self._problems(since_ns),
            )

    def _problems(self, since_ns: int) -> str:
        found = [f"{each.name}: {each.newest.problem}" for each in self.known if each.newest and each.newest.problem]
        if self.newest_login.problem:
            found.append(f"login: {self.newest_login.problem}")
        if self.workload.newest_invoke_acknowledged_ns <= since_ns:
            found.append("no change was acknowledged")
        return "; ".join(found)

    async def poll(self, condition: Callable[[], Awaitable[bool]], *, what: str) -> None:
        """Poll until ``condition`` holds. Raises `WaitTimeout`."""
        if not await wait_until(condition, START_S, _POLL_S):
            raise WaitTimeout(f"timed out after {START_S:g} s waiting for: {what}")


def _aged(record: bytes, days: float) -> bytes:
    key = msgspec.json.decode(record)
    return msgspec.json.encode({**key, "signs_from_s": key["signs_from_s"] - days * 24 * 3600})
