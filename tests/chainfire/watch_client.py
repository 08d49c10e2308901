"""A watch stream by grpcio: a foreign client, for etcd and for ChainFire alike."""

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grpc

from plasmacloud.rpc.proto.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from support.wait import DEADLINE_S, wait_until


class WatchCall:
    """One stream. Answers are gathered by a thread."""

    def __init__(
        self,
        address: str,
        *,
        metadata: list[tuple[str, str]] | None = None,
        options: Sequence[tuple[str, int]] = (),
        timeout: float | None = None,
        reading: bool = True,
    ) -> None:
        """If ``reading`` is false, no replies are read until `go_on` is called."""
        self._channel = grpc.insecure_channel(address, options=[("grpc.max_receive_message_length", -1), *options])
        self._requests: queue.SimpleQueue[WatchRequest | None] = queue.SimpleQueue()
        method = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch", WatchRequest.SerializeToString, WatchResponse.FromString
        )
        self.answers: list[WatchResponse] = []
        self.error: grpc.RpcError | None = None
        self._call: Any = method(
            iter(self._requests.get, None), metadata=metadata, timeout=timeout, wait_for_ready=True
        )
        self._thread = threading.Thread(target=self._read, daemon=True)
        if reading:
            self.go_on()

    def go_on(self) -> None:
        """Start reading replies."""
        self._thread.start()

    def _read(self) -> None:
        try:
            for answer in self._call:
                self.answers.append(answer)
        except grpc.RpcError as error:
            self.error = error

    def create(self, key: bytes, end: bytes = b"", **more: Any) -> None:
        request = WatchCreateRequest(key=key, range_end=end, **more)
        self._requests.put(WatchRequest(create_request=request))

    def cancel(self, watch_id: int) -> None:
        self._requests.put(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))

    def ask_progress(self) -> None:
        self._requests.put(WatchRequest(progress_request=WatchProgressRequest()))

    def half_close(self) -> None:
        """Close the request side of the stream."""
        self._requests.put(None)

    def until(self, condition: Callable[[list[WatchResponse]], Any]) -> list[WatchResponse]:
        """Wait until the replies satisfy the condition, and return them."""
        wait_until(lambda: condition(self.answers), "watch responses", explain=lambda: (self.answers[-3:], self.error))
        return self.answers

    def until_ended(self) -> grpc.RpcError:
        """Wait until the server has ended the call; returns its status."""
        self._thread.join(DEADLINE_S)
        assert self.error is not None
        return self.error

    def events(self, watch_id: int = 0) -> Iterator[Any]:
        for answer in self.answers:
            if answer.watch_id == watch_id:
                yield from answer.events

    def close(self) -> None:
        self._call.cancel()
        self._channel.close()
