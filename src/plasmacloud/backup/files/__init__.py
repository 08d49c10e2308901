"""Lists and fetches the files in a backup of a VM, through a Linux kernel in a confined appliance."""
