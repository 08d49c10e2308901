"""The images page: the disk images and ISOs from which VMs are created."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted, format_size
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.choices import BLANK, LAB_IMAGE, has_own_images
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.projects import project_of, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model.image_catalog import IMAGES, decode_entry
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.image_sharing import is_shared
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN

_BUILT_IN = (*BUILT_IN, BLANK)


def images_page(scene: PageContext) -> Page:
    """Render the chosen project's images, and the shared ones."""
    images = [
        (name, pool)
        for pool in scene.snapshot.inventory.pools.values()
        for name in sorted(pool.images)
        if (scene.selects(name) or is_shared(scene.view, pool.name, name)) and name != LAB_IMAGE
    ]
    advice = "Only test guests are built in. Add a cloud image, such as Debian's genericcloud, or an installer's ISO."

    def row(item: tuple[str, PoolRecord]) -> list[Child]:
        name, pool = item
        values = {"project": project_of(name)} if project_of(name) != DEFAULT_PROJECT else {}
        values |= {"pool": pool.name} if pool.name != "default" else {}
        installer = {"image": BLANK, "cdrom": short_name(name), "screen": "true", "disk": "32GiB"}
        values |= installer if name in pool.isos else {"image": short_name(name)}
        launch = button(scene, "vm create", **values) if name in pool.isos or name not in pool.unbootable else None
        delete = button(scene, "image delete", name=name, pool=pool.name) if name not in _BUILT_IN else None
        entry = decode_entry(scene.view.get(f"{IMAGES}{pool.name}/{name}"))
        can_share = entry is not None and entry.version and project_of(name) == DEFAULT_PROJECT
        share = button(scene, "image set", name=name, pool=pool.name) if can_share else None
        return [
            name,
            _kind(name, pool),
            format_size(pool.image_bytes[name]) if name in pool.image_bytes else "–",
            components.moment(int(entry.created_s * 1e9)) if entry and entry.created_s else "–",
            pool.name,
            "all projects" if is_shared(scene.view, pool.name, name) else project_of(name),
            actions(launch, share, delete),
        ]

    return Page(
        title="Images",
        at="/images",
        top={
            "verdict": components.heading("Images", counted(len(images), "image")),
            "advice": Markup() if has_own_images(scene) else el("p", advice, class_="empty"),
            "tools": el(
                "div",
                paging.search_box(scene, "Search images"),
                actions(button(scene, "image import"), button(scene, "image download")),
                class_="tools",
            ),
            "images": paging.paged_table(
                scene,
                "Images",
                ["image", "type", "size", "added", "pool", "usable by", components.ACTIONS],
                images,
                words=lambda item: (item[0], _kind(*item), item[1].name),
                row=row,
                nothing="There are no images, or no pool is online.",
            ),
        },
    )


def _kind(name: str, pool: PoolRecord) -> str:
    if name in _BUILT_IN:
        return "built in"
    if name in pool.isos:
        return "ISO"
    return (
        "data disk, does not boot"
        if name in pool.unbootable
        else "disk image, UEFI"
        if name in pool.uefi_only
        else "disk image"
    )
