"""Clients that single scenarios add to the rig's writers: lease holders, read probes and watchers."""
