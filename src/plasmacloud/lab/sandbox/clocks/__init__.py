"""Wall clocks of single processes that jump, while those of the machine and of everybody else go on."""
