"""The page of all Prometheus metrics. Each collector runs against a stand-in for its server."""

import asyncio
from collections.abc import Callable, Iterable
from unittest.mock import AsyncMock, MagicMock, patch

from prometheus_client.metrics_core import Metric

from plasmacloud.chainfire.services import grpc_metrics as store_calls
from plasmacloud.chainfire.services import metrics as store
from plasmacloud.cluster import machine_metrics
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.election.server import http_metrics as election
from plasmacloud.flaredb import server as flaredb
from plasmacloud.flaredb.rules import runner as rules
from plasmacloud.identity import metrics as identities
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.lightningstor import metrics as objects
from plasmacloud.vmc.api import metrics as vms
from plasmacloud.vmc.api import usage
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.service.machine_loss import MachineLosses
from plasmacloud.vmc.sites.records import SiteState

from .tables import prose, table

_INTRODUCTION = """\
# Metrics

These are the metrics that PlasmaCloud's servers export at `/metrics`, apart from the usual `process_*` and
`python_*`. Each machine merges those of its roles at port 7350 and adds the label `role`. [Set up
monitoring](../protect/monitoring-and-runbooks.md) has the scrape configuration and the alerts.
"""


def _store() -> object:
    replica = MagicMock(member_id=1, pending=lambda: (0, 0))
    member = store.MemberMetrics(replica, MagicMock(), size_bytes=lambda: (0, 0), totals=lambda: (MagicMock(), 0))
    return [*member.collect(), *store_calls.GrpcMetrics(MagicMock(), lambda: None).collect()]


def _vms() -> object:
    inventory, metrics = InventoryReader().read({}), vms.Metrics(None)
    with patch.multiple(vms, read_summary=AsyncMock(side_effect=TimeoutError), judge_networks=MagicMock()):
        vms.cluster_page(MachineLosses(inventory, None, None), MagicMock(), SiteState())
        asyncio.run(vms.get_metrics.fn(AsyncMock(), metrics, MagicMock(), {"state": {}}, usage=False))
    balancers = usage.render_balancers(NetworkState({}), UNRESTRICTED)
    nothing = inventory, replica_status_in({}), {}, UNRESTRICTED
    return usage.render_usage(*nothing) + usage.render_drives(*nothing) + balancers


def _objects() -> object:
    with patch.object(objects, "object_health"), patch.object(objects, "summary_in"):
        return [*objects.collect({}, MagicMock(), 0)]


def _flaredb() -> object:
    with patch.object(flaredb, "judge_metrics"):
        return [*flaredb._RunningStore.collect(MagicMock()), *rules.RuleRunner.collect(MagicMock())]


_COLLECTORS: dict[str, Callable[[], object]] = {
    "Machine (port 7350)": lambda: machine_metrics.merge(MagicMock(), {}),
    "VM API (port 7380)": _vms,
    "Every server that checks IAM tokens": lambda: identities.render_staleness(MagicMock()),
    "ChainFire (port 2379)": _store,
    "LightningStor (port 9000)": _objects,
    "FlareDB (port 7400)": _flaredb,
    "Election server": lambda: [*election.Metrics().registry.collect()],
}


def page() -> str:
    sections = (
        f"\n## {title}\n\n{table(('metric', 'type', 'meaning'), _rows(_created_by(collect)))}"
        for title, collect in _COLLECTORS.items()
    )
    return _INTRODUCTION + "".join(sections)


def _created_by(collect: Callable[[], object]) -> list[Metric]:
    """Return every metric family that ``collect`` creates, including those that it drops for lack of samples."""
    with patch.object(Metric, "__init__", autospec=True, side_effect=Metric.__init__) as created:
        collect()
    return [call.args[0] for call in created.call_args_list]


def _rows(families: Iterable[Metric]) -> list[tuple[str, str, str]]:
    rows = {}
    for family in families:
        if not family.name.startswith(("process_", "python_")):
            name = family.name + "_total" * (family.type == "counter")
            rows[name] = (f"`{name}`", family.type, prose(family.documentation).removesuffix("."))
    return [rows[name] for name in sorted(rows)]
