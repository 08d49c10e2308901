"""How the data of each service is backed up and restored."""
