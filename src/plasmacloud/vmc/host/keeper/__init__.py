"""The keeper: the parent process of a host's guests, which holds the host's lease and fences them."""
