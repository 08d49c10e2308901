"""The data model of VMs, hosts and pools: stored records, VM specifications and the lifecycle table."""
