"""The objects and settings that the cluster must have, as a flat mapping such as ``vm/web/replicas: 3``."""

from collections.abc import Iterator, Mapping

Value = str | int | bool
Effects = Mapping[str, Value | None]
"""The facts that a request changes. None removes a fact."""


class Facts(dict[str, Value]):
    """The result of all acknowledged requests."""

    def __init__(self) -> None:
        super().__init__()
        self._deleted: set[str] = set()

    def apply(self, effects: Effects) -> None:
        for key, value in effects.items():
            if value is not None:
                self[key] = value
            elif self.pop(key, None) is not None:
                self._deleted.add(key)

    def names(self, kind: str) -> list[str]:
        """Return the names directly below a key, such as those of all VMs for ``vm``."""
        return sorted(name for parent, _, name in (key.rpartition("/") for key in self) if parent == kind)

    def below(self, key: str) -> dict[str, Value]:
        """Return a fact and those below it, by the rest of their keys. The fact itself is the first."""
        return {each.removeprefix(key): self[each] for each in sorted(self) if f"{each}/".startswith(f"{key}/")}

    def removal(self, key: str) -> Effects:
        """Return the effects of deleting an object."""
        return dict.fromkeys(key + rest for rest in ("", *self.below(key)))

    def reconcile(self, observed: Mapping[str, Value]) -> Iterator[tuple[str, str]]:
        """Yield the rule and the description of each difference, and adopt it so that it is reported once."""
        for key in sorted(self.keys() | observed.keys()):
            expected, actual = self.get(key), observed.get(key)
            kind = "-".join(key.split("/")[::2])
            if expected is None and key in self._deleted:
                yield f"leftovers/{kind}", f"{key} was deleted, by itself or with its owner, and is still there"
            elif expected != actual:
                yield f"truth/{kind}", f"{key} is {actual}, but the acknowledged requests have made it {expected}"
            self.apply({key: actual})


def unexplained_by_restore(
    observed: Mapping[str, Value], backed_up: Mapping[str, Value], latest: Mapping[str, Value]
) -> Iterator[str]:
    """Describe each fact of a restored store that is neither as in its backup nor as it was before the restore.

    The restore procedure deletes snapshots, and the members of a group outlive their VMs, so neither is compared.
    A disk that is newer than the backup returns detached, and a newer CD is ejected.
    """
    for key in sorted({*observed, *backed_up, *latest}):
        actual, old, new = observed.get(key), backed_up.get(key), latest.get(key)
        is_unplugged = key.endswith("/detached" if actual else "/cdrom")
        if actual not in (old, new) and not is_unplugged and "/snapshot/" not in key and "/group/" not in key:
            yield f"{key} is {actual}, but was {old} at the backup and {new} before the restore"
