"""What a storage server does next. These are pure functions, which `plasmacloud.sim.vms` also runs."""
