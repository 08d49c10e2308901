"""The image names by which a VM refers to an existing RBD image that becomes one of its volumes."""

from typing import Final, NamedTuple

ADOPTED: Final = "rbd:"
"""Only an import may store a name with this prefix."""


class AdoptedImage(NamedTuple):
    """An image as it was when the import inspected it. The ``id`` tells it from a later image of that name."""

    id: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{ADOPTED}{self.id}:{self.namespace}/{self.name}"

    @classmethod
    def parse(cls, image: str) -> "AdoptedImage":
        image_id, _, path = image.removeprefix(ADOPTED).partition(":")
        namespace, _, name = path.partition("/")
        return cls(image_id, namespace, name)
