"""Which backups exist: the cluster's destinations, an index of their folders, and the backups of one VM."""
