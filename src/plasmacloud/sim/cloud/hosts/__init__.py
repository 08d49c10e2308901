"""Real keepers, agents, controllers and site replication, with a simulated QEMU."""
