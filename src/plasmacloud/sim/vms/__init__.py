"""The decisions of the VM plane in small worlds: who owns a VM, and who serves its disk. One generation, one writer."""
