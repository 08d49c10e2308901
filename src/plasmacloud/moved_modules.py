"""Keeps the former import paths of moved packages working, for scenarios and programs that users have written."""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "plasmacloud.lab.sandbox": "plasmacloud.sandbox",
    "plasmacloud.sandbox.process_tree": "plasmacloud.base.process_tree",
    "plasmacloud.sandbox.network.processes": "plasmacloud.base.process_info",
    "plasmacloud.sandbox.tools": "plasmacloud.base.system_tools",
    "plasmacloud.operations.acceptance": "plasmacloud.acceptance",
    "plasmacloud.operations.local_cluster": "plasmacloud.local_cluster",
    "plasmacloud.operations.backup": "plasmacloud.backup",
    "plasmacloud.storage": "plasmacloud.raft_storage",
    "plasmacloud.vmc.network.netlink": "plasmacloud.base.netlink",
}


class MovedModules:
    """An import finder and loader that makes a former path an alias of the same module object."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        for old, new in MOVED.items():
            if f"{name}.".startswith(f"{old}."):
                return ModuleSpec(name, self, loader_state=new + name.removeprefix(old))  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state)
