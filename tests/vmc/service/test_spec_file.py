"""Spec files are parsed and applied, with line numbers in their errors."""

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.apply import Action, plan
from plasmacloud.vmc.service.spec_file import read_descriptions
from plasmacloud.vmc.service.vms import VmError

SHOP = """\
[vm.web1]
image = "debian"
after = ["db1"]
spread = "web"

[vm.db1]
image = "debian"
memory = "1.5GiB"
disk = "20GiB"
"""


def inventory(*specs: VmSpec) -> Inventory:
    return Inventory(hosts={}, pools={}, vms={spec.name: Vm(name=spec.name, spec=spec) for spec in specs})


def test_toml_and_yaml_give_the_same_descriptions_in_start_order() -> None:
    toml = read_descriptions(SHOP, "shop.toml")
    yaml = """
vm:
  web1: {image: debian, after: [db1], spread: web}
  db1:
    image: debian
    memory: 1.5GiB
    disk: 20GiB
"""
    assert list(toml.items()) == list(read_descriptions(yaml, "shop.yaml").items())
    assert list(toml) == ["db1", "web1"]
    assert (toml["db1"].memory_mib, toml["db1"].disk_bytes, toml["web1"].memory_mib) == (1536, 20 << 30, 64)


@pytest.mark.parametrize(
    ("text", "said", "hint"),
    [
        ('[vm.a]\nimage = "x"\nmemroy = "1GiB"\n', "f.toml: a: memroy is not a known field", "did you mean 'memory'?"),
        ('[vm.a]\nimage = "x"\n\ncpus = "2"\n', "f.toml: a: cpus must be a whole number", None),
        ("[vm.a]\ncpus = 2\n", "f.toml: a: image is missing", None),
        ('[vm.a]\nimage = "x"\nmemory = "much"\n', "f.toml: a: memory: 'much' is not a size", "write a number"),
        ('[vm.a]\nimage = "x"\nmemory = "3kB"\n', "f.toml: a: memory: memory must be at least 1MiB", None),
        ('[vm.A]\nimage = "x"\n', "f.toml: 'A' is not a valid VM name", "use up to 40 lower-case letters"),
        ("[vms.a]\n", "f.toml: unknown key 'vms'", "describe each VM in a table such as [vm.web1]"),
        ("", "f.toml: the file describes no VMs", "describe each VM in a table"),
        ('[vm.a]\nimage = "x"\nafter = ["a"]\n', "f.toml: a cannot be started after itself", None),
        (
            '[vm.a]\nimage = "x"\nafter = ["b"]\n[vm.b]\nimage = "x"\nafter = ["a"]\n',
            "f.toml: circular start order: a after b after a",
            None,
        ),
        ("[vm.a\n", "f.toml is not valid TOML: Expected ']'", None),
    ],
)
def test_a_mistake_names_its_vm_and_key(text: str, said: str, hint: str | None) -> None:
    with pytest.raises(ConfigError) as caught:
        read_descriptions(text, "f.toml")
    assert str(caught.value).startswith(said)
    assert (caught.value.hint or "").startswith(hint or "")
    assert bool(caught.value.hint) == bool(hint)


def test_apply_changes_or_launches_described_vms_and_ignores_others() -> None:
    described = read_descriptions(SHOP, "shop.toml")
    there = VmSpec(name="db1", uuid="u", image="debian", memory_mib=1024, disk_bytes=20 << 30)
    other = VmSpec(name="other", uuid="v", image="debian")
    db1, web1 = plan(described, inventory(there, other))
    assert (db1.vm, db1.action, db1.changes, db1.restart) == ("db1", Action.CHANGE, {"memory_mib": (1024, 1536)}, True)
    assert (web1.vm, web1.action) == ("web1", Action.LAUNCH)


def test_the_image_of_an_existing_vm_cannot_be_changed() -> None:
    described = read_descriptions('[vm.db1]\nimage = "other"\n', "f.toml")
    with pytest.raises(VmError, match="db1: image cannot be changed from 'debian' to 'other'"):
        list(plan(described, inventory(VmSpec(name="db1", uuid="u", image="debian"))))


def test_an_unknown_start_dependency_is_refused_with_a_suggestion() -> None:
    described = read_descriptions('[vm.web]\nimage = "x"\nafter = ["db2"]\n', "f.toml")
    with pytest.raises(VmError, match="there is no VM 'db2'") as caught:
        list(plan(described, inventory(VmSpec(name="db1", uuid="u", image="x"))))
    assert caught.value.hint == "did you mean 'db1'?"
