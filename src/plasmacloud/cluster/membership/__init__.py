"""Which machines run a member of the store: the decision, its record, and its execution on each machine."""
