"""The history of the tasks that the cluster carries out after their request has been stored."""
