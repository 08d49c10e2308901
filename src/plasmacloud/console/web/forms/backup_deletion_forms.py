"""The forms that delete backups."""

from typing import Final

from plasmacloud.console.web.forms.model import ARGUMENT, Field, Form, Kind, Target, subject

BACKUP_DELETION_FORMS: Final = (
    Form(
        command="vm backup delete",
        button="Delete",
        title="Delete a backup of {vm}",
        warning="The backup is permanently deleted. The VM's other backups stay complete.",
        action="backup.delete",
        target=Target.CLUSTER,
        route="DELETE /v1/vms/{vm}/backups/{backup}",
        fields=(
            subject("vm"),
            Field("backup", "Backup", Kind.CHOICE, ARGUMENT, required=True, source="/v1/vms/{vm}/backups"),
            Field("destination", "Destination", option="--destination", query="destination", empty="the only one"),
        ),
        done="Deleted the backup {backup} of {vm}",
    ),
    Form(
        command="backup purge",
        button="Delete all",
        title="Delete all backups of a deleted VM",
        warning="They are permanently deleted at all destinations. Those of a new VM with the same name stay.",
        action="backup.delete",
        target=Target.CLUSTER,
        route="DELETE /v1/backup-catalog/{identity}",
        fields=(subject("identity", in_project=False),),
        done="Deleted the backups of {identity}",
    ),
)
