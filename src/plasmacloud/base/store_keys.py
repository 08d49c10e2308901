"""The layout of the store: the key prefix of every component, and the keys that several packages read.

No other module of the product spells out a prefix. A component appends its own keys to its prefix, beside the records
that they hold. A key moves here once a package that cannot import its owner needs it. The lab repeats the keys that it
reads, because it tests from outside.

These strings are stored data, so they never change. A prefix includes the version of its records' format.
"""

from typing import Final

CONTROL_PLANE: Final = "/plasmacloud/"
OBJECT_STORE: Final = "/lightningstor/"
"""The metadata of objects is far from `CONTROL_PLANE`, so that no watch of the control plane spans it."""

# Machines, releases and health
CLUSTER: Final = CONTROL_PLANE + "cluster/v1/"
MACHINES: Final = CLUSTER + "machines/"
LIVE_MACHINES: Final = CLUSTER + "alive/"
MAINTENANCE: Final = CLUSTER + "maintenance"
CLOSED: Final = CLUSTER + "closed"
RELEASE: Final = CONTROL_PLANE + "release/v1/"
LIVE_APIS: Final = CONTROL_PLANE + "servers/v1/"
ELECTIONS: Final = CONTROL_PLANE + "election"
TASKS: Final = CONTROL_PLANE + "tasks/v1/"
ASSESSMENT: Final = CONTROL_PLANE + "assessment/v1/"
NOTICES: Final = CONTROL_PLANE + "notices/v1/"

# Identities and projects
IAM: Final = CONTROL_PLANE + "iam/v1/"
UNREVIEWED_ACCESS: Final = IAM + "public/unreviewed"
"""Exists from a restore until root has reviewed the access. Every service mirrors it with the public IAM records."""
PROJECTS: Final = CONTROL_PLANE + "projects/v1/"

# VMs. Every host mirrors `VM_STATE`, so records that are large or change often have their own prefix below `VMC`.
VMC: Final = CONTROL_PLANE + "vmc/"
VM_STATE: Final = VMC + "v1/"
VMS: Final = VM_STATE + "vms/"
OWNERS: Final = VM_STATE + "owners/"
HOSTS: Final = VM_STATE + "hosts/"
LIVE_HOSTS: Final = VM_STATE + "alive/"
REPLICAS: Final = VM_STATE + "copies/"
LIVE_STORAGE: Final = VM_STATE + "servers/"
POOL_DIRECTORIES: Final = VMC + "directories/v1/"
POOL_ALLOCATIONS: Final = VMC + "allocations/v1/"
IMAGES: Final = VMC + "images/v1/"
EC2: Final = CONTROL_PLANE + "ec2/v1/"

# Virtual networks
VNET: Final = CONTROL_PLANE + "vnet/"
NETWORKS: Final = VNET + "v1/"
NETWORK_HOSTS: Final = NETWORKS + "hosts/"
LIVE_NETWORK: Final = NETWORKS + "status/"
NETWORK_INCARNATIONS: Final = CONTROL_PLANE + "network-incarnations/v1/"
OVN_CREDENTIALS: Final = CONTROL_PLANE + "ovn-credentials/v1"

# Objects
S3: Final = CONTROL_PLANE + "s3/"
S3_STATE: Final = S3 + "v1/"
OBJECT_DISKS: Final = S3_STATE + "disks/"
LIVE_OBJECTS: Final = S3_STATE + "servers/"
OBJECT_CATALOG: Final = S3_STATE + "catalog"
OBJECT_REBUILD: Final = S3_STATE + "rebuild"
OBJECT_METADATA: Final = OBJECT_STORE + "v1/"
BUCKETS: Final = OBJECT_METADATA + "buckets/"

# Metrics
FLAREDB: Final = CONTROL_PLANE + "flaredb/"
METRICS_STATE: Final = FLAREDB + "v1/"
TENANTS: Final = METRICS_STATE + "tenants/"
METRICS_STORES: Final = METRICS_STATE + "known/"
LIVE_METRICS: Final = METRICS_STATE + "stores/"
DRAINED_METRICS: Final = METRICS_STATE + "drained/"

# Backups
BACKUP: Final = CONTROL_PLANE + "backup/v1/"
BACKUP_PLACES: Final = BACKUP + "places/"
BACKUP_SECRETS: Final = CONTROL_PLANE + "backup-secrets/v1/"
