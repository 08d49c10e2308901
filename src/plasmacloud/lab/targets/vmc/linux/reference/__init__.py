"""The reference VM: a Linux guest in a second project, with a large data volume, a snapshot and a network client."""
