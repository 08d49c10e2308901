"""One process of FlareDB: its replicas on a real disk and network, and the way from any request to any region."""
