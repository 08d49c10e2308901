"""Runs a user's Python client class, for protocols that the requests of a target file cannot express.

::

    class Client:
        def __init__(self, host: str, port: int, timeout: float) -> None: ...
        def write(self, key: str, value: str) -> None: ...   # returns: acknowledged; raises: unknown
        def read(self, key: str) -> str | None: ...          # None: there is no such key
        def leads(self) -> bool: ...                         # optional
        def close(self) -> None: ...                         # optional

A write that raises `ConnectionRefusedError`, or an exception of a class named ``NotExecuted``, was certainly not
executed. Methods may be ``async``. Synchronous methods run on their own threads, so a blocked call delays no other.
"""

import asyncio
import inspect
import shlex
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome

NEEDED: Final = ("write", "read")
_NOT_EXECUTED: Final = "NotExecuted"
_THREADS_MAX: Final = 1000


def load_class(where: str, here: Path) -> type[Any]:
    """Import and return the class named by ``FILE:CLASS``. Raises `ConfigError` if it is missing or incomplete."""
    file, _, name = where.rpartition(":")
    path = here / file
    if not file or not path.is_file():
        raise ConfigError(f"file {path} does not exist" if file else f"{where!r} is not of the form FILE:CLASS")
    module_name = f"plasma_lab_client_{path.stem}"
    spec = spec_from_file_location(module_name, path)
    if spec is None or spec.loader is None:
        raise ConfigError(f"{path} is not a Python file")
    module = module_from_spec(spec)
    sys.modules[module_name] = module
    sys.path.insert(0, str(path.parent))
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        last = traceback.extract_tb(error.__traceback__)[-1]
        message = f"{path} cannot be imported: {type(error).__name__}: {error} (line {last.lineno})"
        if isinstance(error, ModuleNotFoundError):
            message += f"; install it beside the file: pip install --target {shlex.quote(str(path.parent))} PACKAGE"
        raise ConfigError(message) from error
    finally:
        sys.path.remove(str(path.parent))
    found = getattr(module, name, None)
    if not isinstance(found, type):
        raise ConfigError(f"{path} has no class {name!r}")
    missing = [method for method in NEEDED if not callable(getattr(found, method, None))]
    if missing:
        raise ConfigError(f"the class {name} in {path} has no method {' and no method '.join(missing)}")
    return found


class PythonClient:
    """Wraps one instance of the user's class for one node. Failed calls raise `AttemptFailed`.

    The instance is replaced after a timeout, or after an exception that is not a refusal.
    """

    def __init__(self, made_by: type[Any], host: str, port: int) -> None:
        self.made_by = made_by
        self.can_lead = hasattr(made_by, "leads")
        self._place = host, port
        self._object: Any = None

    async def write(self, key: str, value: str, timeout: float) -> None:
        await self._call("write", (key, value), timeout)

    async def read(self, key: str, timeout: float) -> str | None:
        found = await self._call("read", (key,), timeout)
        return None if found is None else str(found)

    async def read_many(self, keys: Sequence[str], timeout: float) -> list[str | None]:
        """Return the value of each key. Only the classes of built-in targets are asked for this."""
        return list(await self._call("read_many", tuple(keys), timeout))

    async def leads(self, timeout: float) -> bool:
        return bool(await self._call("leads", (), timeout))

    async def close(self) -> None:
        """Close and discard the instance. One that hangs is abandoned."""
        if hasattr(self._object, "close"):
            try:
                await self._call("close", (), 1.0)
            except AttemptFailed:
                pass
        self._object = None

    async def _call(self, method: str, arguments: tuple[str, ...], timeout: float) -> Any:
        known = AttemptOutcome.NOT_EXECUTED
        try:
            async with asyncio.timeout(timeout):
                if self._object is None:
                    self._object = await _on_a_thread(lambda: self.made_by(*self._place, timeout))
                known = AttemptOutcome.UNKNOWN
                call = getattr(self._object, method)
                if inspect.iscoroutinefunction(call):
                    return await call(*arguments)
                return await _on_a_thread(lambda: call(*arguments))
        except TimeoutError:
            self._object = None
            raise AttemptFailed(f"{method}: no response within {timeout:g} s", known, answered=False) from None
        except asyncio.CancelledError:
            self._object = None
            raise
        except Exception as error:
            refused = isinstance(error, ConnectionRefusedError) or type(error).__name__ == _NOT_EXECUTED
            if not refused:
                self._object = None
            raise AttemptFailed(
                f"{method}: {type(error).__name__}: {error}",
                AttemptOutcome.NOT_EXECUTED if refused else known,
                answered=refused,
            ) from error


async def _on_a_thread(call: Callable[[], Any]) -> Any:
    """Run ``call`` on a daemon thread and return its result. A call that hangs must not block the process's exit."""
    if threading.active_count() > _THREADS_MAX:
        raise ConnectionRefusedError(
            f"{_THREADS_MAX} client calls have not returned; make your client apply its timeout argument"
        )
    loop = asyncio.get_running_loop()
    done: asyncio.Future[Any] = loop.create_future()

    def settle(result: Any, error: BaseException | None) -> None:
        if not done.done():
            if error is None:
                done.set_result(result)
            else:
                done.set_exception(error)

    def run() -> None:
        result, failure = None, None
        try:
            result = call()
        except Exception as error:  # noqa: BLE001 - passed to the caller
            failure = error
        try:
            loop.call_soon_threadsafe(settle, result, failure)
        except RuntimeError:
            pass  # the loop is closed, so no caller is waiting

    threading.Thread(target=run, daemon=True).start()
    return await done
