"""How the VM, image, network, host, task and status commands reach a cluster: through its store or its API."""
