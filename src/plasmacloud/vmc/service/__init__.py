"""The service layer, which the CLI, the HTTP API and the console call to manage VMs, hosts and images."""
