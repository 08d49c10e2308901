"""A machine reports a file system that is filling up."""

from plasmacloud.base.files.free_space import Space
from plasmacloud.cluster import space_check
from plasmacloud.control.conditions import Effect


def test_roles_on_one_file_system_get_one_warning_that_names_the_largest(tmp_path, monkeypatch):
    check, directories = space_check.SpaceCheck(), {tmp_path / role: role for role in ("pool", "objects")}
    for directory, blocks in zip(directories, (20, 60), strict=True):
        directory.mkdir()
        (directory / "data").write_bytes(b"x" * 4096 * blocks)

    def conditions(free_blocks):
        monkeypatch.setattr(space_check, "measure", lambda _: Space(4096 * 100, 4096 * free_blocks))
        check.poll(directories)
        return [(each.effect, each.message.partition(": ")[2]) for each in check.conditions]

    assert conditions(16) == []
    assert conditions(10) == [(Effect.NOTE, "it holds objects (60%), VM disks (20%), other files (10%)")]
    assert conditions(2)[0][0] is Effect.WARN
    assert conditions(20) == []
