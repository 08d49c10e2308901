"""Additional clients that some scenarios use: lease holders, read probes and watchers."""
