"""One disk on one server: its files, its replica, and the execution of its steps."""
