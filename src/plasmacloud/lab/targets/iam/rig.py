"""The rig: the site, callers who hold tokens, administrators, somebody who logs in all the time, and what they see."""

import asyncio
import time
from base64 import urlsafe_b64decode
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from plasmacloud.base.process import ManagedProcess
from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.lab.engine.base_rig import ObservedLoad
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.http_connection import HttpLink
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.server_logs import last_words
from plasmacloud.lab.engine.status_poller import WaitedTooLong
from plasmacloud.lab.targets.iam.administrators import KEY_PREFIX, NAME, Administrator, Administrators, outcome_of
from plasmacloud.lab.targets.iam.callers import Caller, Callers
from plasmacloud.lab.targets.iam.deployment import SERVERS, SERVICE, Site
from plasmacloud.lab.targets.iam.observations import (
    LOGINS,
    REQUESTS,
    REVOCATIONS,
    STATES,
    Entry,
    LoginTried,
    Revocation,
    State,
)
from plasmacloud.lab.targets.iam.servers import Login
from plasmacloud.verify.events import LeaderSeen, NodeRestarted, NodeStarted, UnexpectedExit
from plasmacloud.verify.files import encode_lines
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.observations import KeyRecord, Reading

START_S: Final = 60.0
PEOPLE: Final = 3
"""Callers that have logged in."""
MACHINES: Final = 3
"""Callers with an API token."""
_CHANGES: Final = "/plasmacloud/iam/v1/public/changes"
_KEYS: Final = "/plasmacloud/iam/v1/public/keys/"
_PASSWORD: Final = "as good as any other"
_PERIOD_S: Final = 0.2
_LOGIN_PERIOD_S: Final = 1.0
_LOGIN_S: Final = 15.0
"""A password takes long to check on purpose, and very long on a busy machine."""
_ASK_S: Final = 5.0
_POLL_S: Final = 0.05


class IamRig(ObservedLoad):
    """Nothing runs before `start_all`."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, site: Site) -> None:
        super().__init__(plan, recorder)
        self.site = site
        self._login = Login(site.servers(), NAME, site.password)
        self.workload: Administrators = Administrators(site.servers, self._login, recorder, plan)
        self.callers = Callers(site.ports[SERVICE], _PERIOD_S, self._heard)
        self.known: list[Caller] = []
        """Those who must be let in."""
        self.administrator = Administrator(site.servers(), self._login, _ASK_S)
        self.client = Client(site.endpoints)
        self.killed: set[int] = set()  # processes that a fault has ended
        self.newest_login = LoginTried(0, 0, 0, "nobody has logged in")
        self._heard_of: list[object] = []
        self._tasks: list[asyncio.Task[None]] = []

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """The store, the servers, the service, and everybody who asks; returns when all are well."""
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
        self.doing("making users")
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
        self._tasks.append(asyncio.create_task(self._log_in_again_and_again()))
        await self.all_well()

    def start(self, name: str) -> int:
        """Start a process; returns its PID."""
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
        """Start again what a fault has ended; returns when it listens."""
        for name in names:
            old = self.site.processes()[name].pid
            self.record(NodeRestarted, node=name, old_pid=old, new_pid=self.start(name))
        await self.serving(*(name for name in names if name in SERVERS))

    async def stop(self) -> None:
        """End everybody who asks and all processes, whatever state they are in."""
        for task in self._tasks:
            task.cancel()
        try:
            await self.workload.stop()
            await self.callers.stop()
            self.administrator.close()
            await self.client.close()
        finally:
            for name, process in self.site.processes().items():
                self._record_end(name, process)
            self.site.close()
            self.flush()

    def _record_end(self, name: str, process: ManagedProcess) -> None:
        if process.returncode is not None and process.pid not in self.killed:
            words = last_words(process.log_path)
            self.record(UnexpectedExit, node=name, pid=process.pid, status=process.returncode, words=words)

    def _must(self, done: tuple[int, str]) -> None:
        status, printed = done
        if status:
            raise WaitedTooLong(f"a command of the administrator ended with status {status}: {printed}")

    # -- what is observed --------------------------------------------------------------------------------------

    def _heard(self, request: object) -> None:
        self._heard_of.append(request)

    def fact(self, name: str, fact: object) -> None:
        """Write a fact into a file of its kind."""
        with (self.recorder.directory / name).open("ab") as file:
            file.write(encode_lines([fact]))

    def state(self, state: State) -> None:
        """What was away, and when."""
        self.fact(STATES, state)

    def flush(self) -> None:
        """Write what is buffered."""
        with (self.recorder.directory / REQUESTS).open("ab") as file:
            file.write(encode_lines(self._heard_of))
        self._heard_of.clear()
        self.recorder.flush()

    async def _log_in_again_and_again(self) -> None:
        """Somebody types his password once a second."""
        servers = self.site.servers()
        loop = asyncio.get_running_loop()
        while True:
            begun = loop.time()
            sent_ns, problem = time.monotonic_ns(), ""
            try:
                await Login(servers, "person-1", _PASSWORD).renew(timeout=_LOGIN_S)
            except AttemptFailed as failed:
                problem = str(failed)
            self.newest_login = LoginTried(self.trial, sent_ns, time.monotonic_ns(), problem)
            self.fact(LOGINS, self.newest_login)
            await asyncio.sleep(max(0.0, begun + _LOGIN_PERIOD_S - loop.time()))

    # -- what administrators do --------------------------------------------------------------------------------

    async def add_user(self, name: str, *, password: str = "") -> None:
        """Who may read VMs. Without a password it is a machine."""
        body = {"password": password} if password else {"machine": True}
        await self.administrator.ask("POST", f"/v1/users/{name}", body)
        await self.administrator.ask("PUT", f"/v1/bindings/default/{name}", {"role": "viewer"})

    async def add_machine(self, name: str) -> Caller:
        """With its API token."""
        await self.add_user(name)
        made = await self.administrator.ask("POST", "/v1/api-tokens", {"user": name})
        return Caller(name, str(msgspec.convert(made, dict[str, object])["token"]))

    async def disable(self, caller: Caller) -> bool:
        """Revoke all that somebody has; whether that was taken."""
        sent_ns, outcome, problem = time.monotonic_ns(), Outcome.OK, ""
        try:
            await self.administrator.ask("POST", f"/v1/users/{caller.name}/disable")
        except AttemptFailed as failed:
            outcome, problem = outcome_of(failed), str(failed)
        self.fact(REVOCATIONS, Revocation(self.trial, caller.name, sent_ns, time.monotonic_ns(), outcome, problem))
        return outcome is Outcome.OK

    async def keys(self) -> frozenset[str]:
        """The names of those that services check signatures with."""
        answer = await self.administrator.servers.ask("GET", "/.well-known/jwks.json", timeout=_ASK_S)
        return frozenset(key["kid"] for key in answer.json()["keys"])

    async def signing_key(self) -> str:
        """The name of the one that a new token is signed with."""
        login = Login(self.administrator.servers, "person-1", _PASSWORD)
        await login.renew(timeout=_LOGIN_S)
        head = login.token.partition(".")[0]
        return str(msgspec.json.decode(urlsafe_b64decode(head + "=" * (-len(head) % 4)))["kid"])

    async def age_keys(self, *, days: float) -> None:
        """As if they had been there for so much longer. Whoever changes identities writes that he has, and so do we."""
        while True:
            changes = (await self.client.get(_CHANGES)).kvs[0]
            keys = (await self.client.get(_KEYS, prefix=True)).kvs
            aged = [put(kv.key, _aged(kv.value, days)) for kv in keys]
            txn = Txn().when(mod_revision(_CHANGES) == changes.mod_revision).then(put(_CHANGES, changes.value), *aged)
            if (await self.client.txn(txn)).succeeded:
                return

    async def read_back(self) -> None:
        """What the servers say that the store holds."""
        began_ns = time.monotonic_ns()
        nodes: dict[str, list[KeyRecord]] = {}
        missing: dict[str, str] = {}
        for name in SERVERS:
            one = Administrator(self.site.servers(name), self._login, _ASK_S)
            try:
                found = msgspec.convert(await one.ask("GET", "/v1/projects"), list[dict[str, str]])
            except AttemptFailed as failed:
                missing[name] = str(failed)
            else:
                ours = [each for each in found if each["name"].startswith(KEY_PREFIX)]
                nodes[name] = [KeyRecord(each["name"], each["description"], 1, 1, 1) for each in ours]
            finally:
                one.close()
        self.recorder.reading(Reading("final", KEY_PREFIX, 0, began_ns, nodes, missing))

    # -- conditions --------------------------------------------------------------------------------------------

    async def store_leader(self) -> str:
        """The member that leads the store. Raises `WaitedTooLong` when none does."""
        found = ""

        async def led() -> bool:
            nonlocal found
            for name in self.site.store.running():
                address = self.site.store[name].spec.client
                api = NodeApi(address.host, address.port)
                try:
                    status = await api.status(timeout=1.0)
                except AttemptFailed:
                    continue
                finally:
                    await api.close()
                if status.leader and status.leader == status.header.member_id:
                    found = name
                    self.record(LeaderSeen, node=name, member=status.leader, term=status.raftTerm)
                    return True
            return False

        await self.poll(led, what="one member leads the store")
        return found

    async def serving(self, *names: str) -> None:
        """Wait until these answer."""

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

        await self.poll(answer, what=f"{', '.join(names)} answer")

    async def all_well(self) -> None:
        """Wait until each caller is let in and gets an answer, somebody can log in, and changes are taken: all of it
        asked from now on."""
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
            raise WaitedTooLong(
                f"not within {self.plan.recovery_deadline_s:g} s: callers, log-ins and changes all work again",
                hint=self._problems(since_ns),
            )

    def _problems(self, since_ns: int) -> str:
        found = [f"{each.name}: {each.newest.problem}" for each in self.known if each.newest and each.newest.problem]
        if self.newest_login.problem:
            found.append(f"log-in: {self.newest_login.problem}")
        if self.workload.newest_invoke_acknowledged_ns <= since_ns:
            found.append("no change was taken")
        return "; ".join(found)

    async def poll(self, condition: Callable[[], Awaitable[bool]], *, what: str) -> None:
        """Wait for something that has to be asked for. Raises `WaitedTooLong`."""
        deadline = time.monotonic() + START_S
        while not await condition():
            if time.monotonic() > deadline:
                raise WaitedTooLong(f"not within {START_S:g} s: {what}")
            await asyncio.sleep(_POLL_S)


def _aged(record: bytes, days: float) -> bytes:
    key = msgspec.json.decode(record)
    return msgspec.json.encode({**key, "signs_from_s": key["signs_from_s"] - days * 24 * 3600})
