"""The forms for hosts and tasks."""

from typing import Final

from plasmacloud.console.web.forms.model import ARGUMENT, Field, Form, Kind, Target, Values, subject
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.service.drain_forecast import forecast_drain

_HOST: Final = subject(in_project=False)
_NOBODY: Final = "anonymous console user"
"""The operator name that is recorded without sign-in. With sign-in, the API records the user's name."""


def _drain_outlook(scene: PageContext, values: Values) -> list[str]:
    if not scene.sees_cluster or scene.hidden:
        return ["A preview needs a role that can see all VMs."]
    forecast = forecast_drain(scene.snapshot.inventory, values["name"])
    staying = [f"{vm} cannot leave now: {choice.why}" for vm, choice in forecast.choices.items() if not choice.host]
    return [f"{each}." for each in (*forecast.sentences(), *staying)]


HOST_FORMS: Final = (
    Form(
        command="host drain",
        button="Drain",
        title="Drain {name}",
        about="Its VMs are live-migrated to other hosts, and it gets no new ones until you undrain it.",
        action="host.drain",
        target=Target.CLUSTER,
        route="POST /v1/hosts/{name}/drain",
        fields=(
            _HOST,
            Field("reason", "Reason", option="--reason", body="reason"),
            Field("keep_disks", "Leave its disk replicas in place", Kind.CHECKBOX, "--keep-disks", body="keep_disks"),
        ),
        outlook=_drain_outlook,
        done="Draining {name}",
    ),
    Form(
        command="host undrain",
        button="Undrain",
        title="Undrain {name}",
        about="The host accepts VMs again.",
        action="host.drain",
        target=Target.CLUSTER,
        route="POST /v1/hosts/{name}/undrain",
        fields=(
            _HOST,
            Field("bring_back", "Live-migrate its former VMs back", Kind.CHECKBOX, "--bring-back", query="bring_back"),
        ),
        done="{name} accepts VMs again",
    ),
    Form(
        command="host confirm-dead",
        button="Confirm dead",
        title="Confirm that {name} is dead",
        warning="Its VMs restart on other hosts at once. Confirm this only if the machine is powered off.",
        retype="name",
        action="host.confirm-dead",
        target=Target.CLUSTER,
        route="POST /v1/hosts/{name}/confirm-dead",
        fields=(_HOST, Field("reason", "How you know", option="--reason", body="reason", required=True)),
        body=lambda body, _entry: body | {"operator": _NOBODY},
        done="{name} is confirmed dead",
    ),
    Form(
        command="host remove",
        button="Remove",
        title="Remove {name}",
        warning="The cluster forgets this host.",
        action="host.change",
        target=Target.CLUSTER,
        route="DELETE /v1/hosts/{name}",
        fields=(_HOST,),
        done="Removed {name}",
        then="/hosts",
    ),
    Form(
        command="task cancel",
        button="Cancel task",
        title="Cancel the task {id}",
        action="vm.read",
        target=Target.NEW_OBJECT,
        route="POST /v1/tasks/{id}/cancel",
        fields=(Field("id", kind=Kind.FIXED, option=ARGUMENT, segments=2),),
        done="Requested the cancellation of {id}",
    ),
)
