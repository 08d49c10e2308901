"""Libraries that several services share. None of them is a service, and none imports one."""
