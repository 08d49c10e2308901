"""VM networks: a virtual switch on each host, and tunnels between the switches."""
