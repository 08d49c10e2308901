"""The checks with which a host finds out whether it can really run VMs."""
