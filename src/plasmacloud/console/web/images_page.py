"""The images page: the disk images and ISOs from which VMs are created."""

from plasmacloud.base.markup import Child, el
from plasmacloud.common.authorization.projects import project_of, short_name
from plasmacloud.common.authorization.records import DEFAULT_PROJECT
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.choices import BLANK
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.records import PoolRecord
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN

_BUILT_IN = (*BUILT_IN, BLANK)


def images_page(scene: PageContext) -> Page:
    """Render the chosen project's images, and those of the project ``default``, which all projects share."""
    images = [
        (name, pool)
        for pool in scene.snapshot.inventory.pools.values()
        for name in sorted(pool.images)
        if scene.selects(name) or project_of(name) == DEFAULT_PROJECT
    ]

    def row(item: tuple[str, PoolRecord]) -> list[Child]:
        name, pool = item
        values = {"project": project_of(name)} if project_of(name) != DEFAULT_PROJECT else {}
        values |= {"pool": pool.name} if pool.name != "default" else {}
        installer = {"image": BLANK, "cdrom": short_name(name), "screen": "true", "disk": "32GiB"}
        values |= installer if name in pool.isos else {"image": short_name(name)}
        launch = button(scene, "vm launch", **values) if name in pool.isos or name not in pool.unbootable else None
        delete = button(scene, "image delete", name=name, pool=pool.name) if name not in _BUILT_IN else None
        return [
            name,
            _kind(name, pool),
            pool.name,
            actions(launch, delete),
        ]

    return Page(
        title="Images",
        at="/images",
        top={
            "verdict": components.heading("Images", components.counted(len(images), "image")),
            "tools": el(
                "div", paging.search_box(scene, "Search images"), actions(button(scene, "image import")), class_="tools"
            ),
            "images": paging.paged_table(
                scene,
                "Images",
                ["image", "type", "pool", components.ACTIONS],
                images,
                words=lambda item: (item[0], _kind(*item), item[1].name),
                row=row,
                nothing="There are no images, or no pool is online.",
            ),
        },
    )


def _kind(name: str, pool: PoolRecord) -> str:
    if name in pool.isos:
        return "ISO"
    return (
        "data disk, does not boot"
        if name in pool.unbootable
        else "disk image, UEFI"
        if name in pool.uefi_only
        else "disk image"
    )
