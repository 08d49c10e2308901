"""When the VMs of a host without a lease restart: `rule` decides, `absences` keeps the facts, and `probes` asks."""
