"""Optional mypyc builds of the hot modules.

``./dev compile`` (`tools/compile_modules.py`) compiles the modules in `MODULES` into a directory whose name ends with a
hash of all sources that can affect them. A process uses that directory only if its own sources have the same hash, so a
stale binary never runs. Without a build, the Python sources run.

Node processes call `use_compiled` before importing any of these modules. Everything else runs the Python sources,
because the simulator subclasses them and compiled classes do not allow that. ``PLASMA_COMPILED=0`` disables
compiled modules; ``PLASMA_COMPILED=1`` requires them.

A process uses all compiled modules or none. The first line of a member's log says which, in the field ``modules``.
"""

import importlib.util
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from pathlib import Path
from types import ModuleType

from plasmacloud.base.errors import ConfigError

VARIABLE = "PLASMA_COMPILED"
IN_WHEEL = "_compiled"
"""The folder of the ``plasmacloud`` package into which ``./dev package`` puts a build."""

MODULES: Mapping[str, str] = {
    # module: why it is compiled
    "plasmacloud.chainfire.replica.admission": "checks every write",
    "plasmacloud.chainfire.replica.applier": "answers every write",
    "plasmacloud.chainfire.state.commands": "encodes and decodes every write, on every member",
    "plasmacloud.chainfire.replica.frames": "begins every message between members",
    "plasmacloud.chainfire.replica.batching": "runs in every iteration of the replica loop",
    "plasmacloud.chainfire.replica.session_queue": "carries every write",
    "plasmacloud.chainfire.services.linearizable": "one object for every linearizable read",
    "plasmacloud.chainfire.mvcc.encoding": "encodes every record and every reply",
    "plasmacloud.chainfire.mvcc.watch_index": "looked up for every change while there are watchers",
    "plasmacloud.chainfire.mvcc.key_index": "looked up by every read, changed by every write",
    "plasmacloud.chainfire.mvcc.plain_txn": "parses most transactions, on every member",
    "plasmacloud.chainfire.mvcc.range_query": "answers ranges",
    "plasmacloud.chainfire.mvcc.records": "holds every record",
    "plasmacloud.chainfire.mvcc.sharded_map": "holds the key index",
    "plasmacloud.chainfire.mvcc.store": "executes every request",
    "plasmacloud.chainfire.mvcc.txn": "executes transactions",
    "plasmacloud.chainfire.replica.proposals": "queues every write",
    "plasmacloud.chainfire.replica.proposer": "turns writes into log entries",
    "plasmacloud.chainfire.replica.reads": "queues every linearizable read",
    "plasmacloud.chainfire.replica.replica": "the replica loop",
    "plasmacloud.chainfire.services.kv": "the handlers of the requests",
    "plasmacloud.chainfire.state.state_machine": "executes every write, on every member",
    "plasmacloud.chainfire.services.validate": "validates every request",
    "plasmacloud.chainfire.replica.tick_timer": "runs for every message between members",
    "plasmacloud.chainfire.replica.waiters": "imported by the above: the waiter types",
    "plasmacloud.raft.codec": "every message between members",
    "plasmacloud.raft.core": "every iteration of the replica loop",
    "plasmacloud.raft.election": "a base of `Raft`: a compiled class has compiled bases",
    "plasmacloud.raft.log": "every entry",
    "plasmacloud.raft.progress": "every append and its answer",
    "plasmacloud.raft.quorum": "every commit",
    "plasmacloud.raft.raft": "every iteration of the replica loop",
    "plasmacloud.raft.reads": "every round of reads; a base of `Raft`",
    "plasmacloud.raft.replication": "every append; a base of `Raft`",
    "plasmacloud.raft.tracker": "every commit",
    "plasmacloud.rpc.client.call": "derived from `Stream` and `MessageStream`, which are compiled",
    "plasmacloud.rpc.client.connection": "derived from `Connection`, which is compiled",
    "plasmacloud.rpc.deadlines": "every request with a deadline",
    "plasmacloud.rpc.message_stream": "messages of streams",
    "plasmacloud.rpc.grpc_framing": "the prefix of every message",
    "plasmacloud.rpc.h2.connection": "parses every frame",
    "plasmacloud.rpc.h2.flow": "the windows of streams",
    "plasmacloud.rpc.h2.frames": "encodes frames",
    "plasmacloud.rpc.h2.guard": "counts control frames",
    "plasmacloud.rpc.h2.headers": "decodes header blocks that are not cached",
    "plasmacloud.rpc.h2.outbound": "sends every answer",
    "plasmacloud.rpc.h2.stream": "one object for every request",
    "plasmacloud.rpc.peer.transport": "sends every message between members",
    "plasmacloud.rpc.peer.frames": "every message between members",
    "plasmacloud.rpc.peer.link": "frames between members",
    "plasmacloud.rpc.server.request": "encodes every answer",
    "plasmacloud.rpc.server.connection": "begins every request",
    "plasmacloud.rpc.server.service": "one object for every request",
    "plasmacloud.rpc.server.read_scheduler": "consulted for every socket read",
    "plasmacloud.rpc.server.web_call": "derived from `Stream`, which is compiled",
    "plasmacloud.raft_storage.entry_codec": "every entry, on every member",
    "plasmacloud.raft_storage.record_store": "the types of the store",
    "plasmacloud.raft_storage.wal": "every entry",
    "plasmacloud.raft_storage.wal_flusher": "every write of the log",
    "plasmacloud.raft_storage.wal_index": "every entry",
    "plasmacloud.raft_storage.wal_writer": "every write of the log",
    "plasmacloud.vmc.storage.builtin.engine.activity": "every system call on a VM disk",
    "plasmacloud.vmc.storage.builtin.engine.backlog": "every write to a VM disk",
    "plasmacloud.vmc.storage.builtin.engine.channel": "every TLS record of a VM disk",
    "plasmacloud.vmc.storage.shared.block_crcs": "every block that a guest reads or writes",
    "plasmacloud.vmc.storage.shared.chunks": "every write to a VM disk",
    "plasmacloud.vmc.storage.builtin.engine.connection": "parses and answers every NBD request",
    "plasmacloud.vmc.storage.builtin.engine.fairness": "every batch of writes and every flush",
    "plasmacloud.vmc.storage.builtin.engine.group": "every write and flush of a VM disk",
    "plasmacloud.vmc.storage.builtin.engine.link": "every replicated write",
    "plasmacloud.vmc.storage.builtin.engine.sync_intents": "every batch of writes and every sync of a VM disk",
    "plasmacloud.vmc.storage.builtin.engine.sync_queue": "every flush of a VM disk",
}
"""The modules to compile.

Modules with `msgspec.Struct` classes are excluded (mypyc drops class keywords), as is code that does not run once per
request, message or entry. Code that keeps a `SharedFile` open through a local variable is excluded too, because mypyc
releases a variable after its last use.
"""

PACKAGES = ("base", "chainfire", "client", "raft", "raft_storage", "rpc", "vmc/storage")
"""Packages that compiled modules import from: types and constants of theirs become part of the machine code."""

_ROOT = Path(__file__).parents[1]


def sources_digest(root: Path = _ROOT) -> str:
    """Return a hash of the sources that affect compiled modules. ``root`` is the ``plasmacloud`` package directory."""
    import hashlib  # imported late: unneeded when nothing is compiled

    digest = hashlib.sha256()
    files = [root / "__init__.py"]
    for package in PACKAGES:
        files += sorted((root / package).rglob("*.py")) + sorted((root / package).rglob("*.pyi"))
    for file in files:
        content = file.read_bytes()
        digest.update(f"{file.relative_to(root).as_posix()} {len(content)}\n".encode())
        digest.update(content)
    return digest.hexdigest()[:16]


def build_directory(root: Path = _ROOT) -> Path:
    """Return the directory that holds the builds of these sources: inside an installed wheel, or in the checkout."""
    return root / IN_WHEEL if (root / IN_WHEEL).is_dir() else root.parents[1] / "build" / "compiled"


def binary_directory(root: Path = _ROOT) -> Path:
    """Return the build directory for the current sources and interpreter."""
    return build_directory(root) / f"{sysconfig.get_config_var('SOABI')}-{sources_digest(root)}"


def find_binaries(root: Path = _ROOT) -> dict[str, Path] | None:
    """Return the file of each compiled module and of their shared library, or None if the build is incomplete."""
    if not build_directory(root).is_dir():
        return None
    directory = binary_directory(root)
    suffix = EXTENSION_SUFFIXES[0]
    files = {
        ".".join(file.relative_to(directory).parts).removesuffix(suffix): file for file in directory.rglob(f"*{suffix}")
    }
    return files if MODULES.keys() <= files.keys() else None


class _Finder:
    """Finds the compiled modules before the path finder finds their sources."""

    def __init__(self, files: Mapping[str, Path]) -> None:
        self._files = files

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        file = self._files.get(fullname)
        if file is None:
            return None
        return importlib.util.spec_from_file_location(fullname, file, loader=ExtensionFileLoader(fullname, str(file)))


def will_compiled_be_used(environment: Mapping[str, str]) -> bool:
    """Return whether a node started with this environment will use compiled modules."""
    return environment.get(VARIABLE) != "0" and find_binaries() is not None


def use_compiled(wanted: str | None, root: Path = _ROOT) -> bool:
    """Import compiled modules from now on if they are built, and return whether they are.

    Call this before any of them is imported. ``wanted`` is the value of `VARIABLE`; raises `ConfigError` if it is
    invalid or requires a missing build. Either all modules are compiled or none, because each relies on the memory
    layout of the others' objects.
    """
    if wanted not in (None, "", "0", "1"):
        raise ConfigError(f"invalid {VARIABLE}: {wanted!r}", hint="use 0 (never), 1 (always) or unset it (if built)")
    if wanted == "0":
        return False
    if any(isinstance(finder, _Finder) for finder in sys.meta_path):
        return True
    loaded = sorted(MODULES.keys() & sys.modules.keys())
    files = None if loaded else find_binaries(root)
    if files is not None:
        sys.meta_path.insert(0, _Finder(files))
        return True
    if wanted == "1":
        if loaded:
            raise ConfigError(f"{VARIABLE} is 1, but {loaded[0]} has been imported already")
        raise ConfigError(
            f"{VARIABLE} is 1, but there are no compiled modules for these sources", hint="run ./dev compile"
        )
    return False
