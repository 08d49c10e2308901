"""What a run leaves out. The evidence records this, so that no report claims more than was tested.

A run is at best INCONCLUSIVE if the ticker had to replace the Linux guest, if a storm could not partition the network,
or if `--budget` left out a scenario that was named. Other scenarios that do not fit the budget are only remarks.
"""

import msgspec


class Omission(msgspec.Struct, frozen=True):
    """A scenario, named TARGET/SCENARIO, that the user asked for and that this machine cannot run as specified."""

    name: str
    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.name} was not tested: {self.cause}. To test it, {self.remedy}."


class Coverage(msgspec.Struct, frozen=True):
    """The limits of a run.

    Anything in ``omitted`` makes the run inconclusive. ``remarks`` do not affect the verdict: they name what does not
    apply to a target, exceeds the user's time budget, or is only for comparison.
    """

    omitted: list[Omission] = []
    remarks: list[str] = []
