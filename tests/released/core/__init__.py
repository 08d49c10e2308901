"""The checks for the kinds of data that exist since 0.1.0."""

from . import chainfire, election, lab

KINDS = {
    "cluster": chainfire.open_cluster,
    "killed cluster": chainfire.open_killed_cluster,
    "TLS member": chainfire.open_tls_member,
    "up": chainfire.open_up,
    "snapshots": chainfire.open_snapshots,
    "election tables": election.open_tables,
    "election backup": election.open_backup,
    "evidence": lab.open_evidence,
    "histories": lab.open_histories,
}
