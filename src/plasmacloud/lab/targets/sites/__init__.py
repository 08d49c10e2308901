"""Two sites that replicate metrics and objects, and the loss of one of them."""
