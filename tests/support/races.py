"""Repeats an operation with a rival's write before each of its requests to the store in turn.

Use it wherever code loads and then watches, or surveys and then commits:

    for race in each_race():
        await reset(client)
        with race.against(client, rival):
            await operation(client)
        assert await is_consistent(client)
"""

import contextlib
import itertools
from unittest import mock


class Race:
    """One run, in which the rival precedes the request with the number ``step``. Opening a watch is a request too."""

    def __init__(self, step):
        self.step, self.has_rival_run = step, False

    @contextlib.contextmanager
    def against(self, client, rival):
        """Await ``rival()`` at this run's step. It may use the same client."""
        numbers, caller = itertools.count(), client._caller

        def intercept(send):
            async def request(*arguments, **options):
                if next(numbers) == self.step:
                    print(f"the rival runs before request {self.step}, {arguments[0]}")
                    await rival()
                    self.has_rival_run = True
                return await send(*arguments, **options)

            return request

        with mock.patch.multiple(caller, call=intercept(caller.call), open=intercept(caller.open)):
            yield


def each_race():
    """Yield a `Race` for each request, and finally one whose rival never runs, which shows the undisturbed result."""
    for step in itertools.count():
        yield (race := Race(step))
        if not race.has_rival_run:
            assert step > 1, "the operation has no two requests between which a rival could write"
            return
