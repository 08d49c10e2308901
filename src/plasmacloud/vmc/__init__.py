"""PlasmaVMC: virtual machines on QEMU that restart elsewhere when their host fails."""
