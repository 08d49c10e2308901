"""`plasma up --vms` builds the Linux guest itself, because its machines have no route to a package mirror."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.local_cluster import linux_guest
from plasmacloud.vmc.storage.shared.images.formats import ImageError


@pytest.mark.parametrize(
    ("failure", "outcome"),
    [(None, "the image linux is ready"), (ImageError("no mirror"), "VMs cannot use the image linux in this run: no")],
)
def test_a_missing_image_is_built_and_the_outcome_is_reported(tmp_path, monkeypatch, failure, outcome):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(linux_guest, "obtain_linux_image", build := AsyncMock(side_effect=failure))
    asyncio.run(linux_guest.prepare_linux_guest(reporter := Mock()))
    build.assert_awaited_once()
    assert reporter.say.call_args.args[0].startswith(outcome)
