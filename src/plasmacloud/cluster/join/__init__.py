"""How a machine joins a cluster: tokens, admission, and both sides of the request."""
