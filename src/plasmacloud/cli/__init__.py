"""The `plasma` command. It parses arguments and prints results; each subpackage is one group of commands."""
