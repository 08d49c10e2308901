"""What all pools have in common. Hosts and the service layer use only this part of the package."""
