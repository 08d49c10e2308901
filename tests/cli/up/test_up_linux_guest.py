"""`plasma up --vms` builds the Linux guest itself, because its machines have no route to a package mirror."""

from unittest.mock import AsyncMock, Mock

from plasmacloud.local_cluster import linux_guest
from plasmacloud.vmc.storage.shared.images.formats import ImageError
from support.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_missing_image_is_built_once_the_mirror_answers(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    outcomes = [ImageError("no mirror"), ImageError("no mirror"), tmp_path / "disk.raw"]
    monkeypatch.setattr(linux_guest, "obtain_linux_image", AsyncMock(side_effect=outcomes))
    await linux_guest.prepare_linux_guest(reporter := Mock())
    assert [call.args[0] for call in reporter.say.call_args_list[1:]] == [
        "VMs from the image linux wait until it is built: no mirror",
        "the image linux is ready",
    ]
