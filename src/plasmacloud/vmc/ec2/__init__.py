"""A subset of the EC2 query API, for Terraform, Ansible and the AWS SDKs. `actions` lists what is served.

This package only translates. VMs, disks, snapshots, images and networks are changed through the service layer, and
`records` keeps the few things that only EC2 knows, such as tags and key pairs.
"""
