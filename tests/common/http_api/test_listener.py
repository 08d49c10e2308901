"""The listening socket of the HTTP servers."""

import socket

from plasmacloud.base.address import Address
from plasmacloud.common.http_api.listener import bind
from support.wait import DEADLINE_S


def test_an_accepted_connection_sends_small_writes_without_waiting_for_acknowledgements():
    with bind(Address("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname(), DEADLINE_S):
        listener.settimeout(DEADLINE_S)
        with listener.accept()[0] as connection:
            assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
