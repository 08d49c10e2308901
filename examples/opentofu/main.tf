# Two database servers on a bridge, which survive the loss of any machine. See docs/vms/console-cli-terraform.md.

terraform {
  required_providers {
    aws = {
      source  = "registry.terraform.io/hashicorp/aws"
      version = "6.46.0" # Newer versions may call actions that PlasmaCloud does not serve.
    }
  }
}

variable "endpoint" {
  description = "The URL of the EC2 API, such as https://cloud.example.org:7380/ec2/PROJECT."
  type        = string

  validation {
    condition     = can(regex("^https?://[^/]+/ec2(/|$)", var.endpoint))
    error_message = "The endpoint must be a URL whose path begins with /ec2."
  }
}

variable "image" {
  description = "An image of your project, or a shared one, from `plasma image list`."
  type        = string
}

variable "public_key" {
  description = "An SSH public key for the image's default user."
  type        = string
}

variable "instance_type" {
  description = "c2m4 has 2 vCPUs and 4 GiB of memory."
  type        = string
  default     = "c2m4"
}

variable "subnet" {
  description = "subnet-bridge-BRIDGE, or subnet-vlanTAG-BRIDGE."
  type        = string
  default     = "subnet-bridge-vmbr0"
}

variable "servers" {
  description = "The static address of each server, by name."
  type        = map(string)
  default     = { db1 = "192.0.2.21/24", db2 = "192.0.2.22/24" }
}

variable "gateway" {
  description = "The router on the bridge, which is also the name server."
  type        = string
  default     = "192.0.2.1"
}

# The keys come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The region can be any name.
provider "aws" {
  region                      = "us-east-1"
  skip_credentials_validation = true
  skip_requesting_account_id  = true
  skip_metadata_api_check     = true

  endpoints {
    ec2 = var.endpoint
  }
}

resource "aws_key_pair" "admin" {
  key_name   = "admin"
  public_key = var.public_key
}

resource "aws_placement_group" "db" {
  name     = "db"
  strategy = "spread"
}

# Do not take the zone from the instance: replacing the instance would then replace the volume too.
resource "aws_ebs_volume" "data" {
  for_each          = var.servers
  availability_zone = "us-east-1a"
  size              = 10
  tags              = { Name = "${each.key}-data" }
}

resource "aws_instance" "db" {
  for_each        = var.servers
  ami             = var.image
  instance_type   = var.instance_type
  subnet_id       = var.subnet
  placement_group = aws_placement_group.db.name
  key_name        = aws_key_pair.admin.key_name

  tags = {
    Name                  = each.key
    backup                = "daily" # A backup job selects this as the tag backup=daily.
    "plasma:replicas"     = 3
    "plasma:priority"     = 10
    "plasma:stop-timeout" = "10m"
    "plasma:ip"           = each.value
    "plasma:gateway"      = var.gateway
    "plasma:dns"          = var.gateway
  }

  # This runs once on each new instance. A replacement gets the volume with its data, so only a blank one is formatted.
  user_data = <<-END
    #!/bin/sh -e
    disk=/dev/disk/by-id/virtio-${replace(aws_ebs_volume.data[each.key].id, "-", "")}
    until [ -e $disk ]; do sleep 1; done
    blkid -p $disk || mkfs.ext4 -q $disk
    echo "$disk /srv/data ext4 defaults,nofail 0 2" >> /etc/fstab
    mount --mkdir /srv/data
  END
}

resource "aws_volume_attachment" "data" {
  for_each                       = var.servers
  instance_id                    = aws_instance.db[each.key].id
  volume_id                      = aws_ebs_volume.data[each.key].id
  device_name                    = "/dev/sdf"
  stop_instance_before_detaching = true # The file system is mounted.
}

output "addresses" {
  value = { for name, server in aws_instance.db : name => server.private_ip }
}
