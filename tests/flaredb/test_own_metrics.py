"""The separation of a cluster's usage history from that of other sites."""

import asyncio
from unittest import mock

import pytest

from plasmacloud.flaredb.api import writes
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.records import USAGE_TENANT
from plasmacloud.flaredb.sites.roles import TERM_HEADER


def test_the_usage_history_accepts_a_restore_but_not_another_site():
    request = mock.MagicMock(tenant=USAGE_TENANT)
    request.backend.writer.write = write = mock.AsyncMock(return_value=mock.Mock(written=0))
    request.http.headers = {}
    asyncio.run(writes._write(request, mock.MagicMock()))
    request.http.headers = {TERM_HEADER: "0/1"}
    with pytest.raises(BadData, match="--as"):
        asyncio.run(writes._write(request, mock.MagicMock()))
    assert write.call_count == 1
