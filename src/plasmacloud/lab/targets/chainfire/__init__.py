"""ChainFire as a target of the lab, in this release and in the previous one."""
