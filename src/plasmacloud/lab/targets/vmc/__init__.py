"""The VM suites: hosts lose power or freeze, and the checks use what the guests wrote to their disks."""
