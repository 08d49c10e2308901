"""Programs that import a moved package by its former path keep working."""

from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("lab.sandbox.network.machines", "sandbox.network.machines"),
        ("lab.sandbox.process_tree", "base.process_tree"),
        ("operations.backup.destinations", "backup.destinations"),
        ("storage.wal", "raft_storage.wal"),
    ],
)
def test_a_former_path_gives_the_same_module(old, new):
    module = import_module(f"plasmacloud.{old}")
    assert module is import_module(f"plasmacloud.{new}")
    assert module.__spec__.name == f"plasmacloud.{new}"


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("plasmacloud.storage.missing")
