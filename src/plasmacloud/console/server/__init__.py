"""The HTTP server behind `plasma console serve`: the pages, and the VM API that their buttons call."""
