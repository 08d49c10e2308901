"""What the tests of all components share: waiting, a store, a cloud, the command line and the lab."""
