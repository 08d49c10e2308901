"""The NBD protocol, and the clients with which hosts and storage servers reach a server."""
