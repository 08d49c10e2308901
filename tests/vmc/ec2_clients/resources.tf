# The resources and rules that the example does not use.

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
  description = "An image from `plasma image list`."
  type        = string
}

variable "public_key" {
  description = "An SSH public key for the image's default user."
  type        = string
}

variable "instance_type" {
  description = "c2m4 has 2 vCPUs and 4 GiB of memory."
  type        = string
  default     = "c1m1"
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

data "aws_vpcs" "project" {}

resource "aws_subnet" "lan" {
  vpc_id     = one(data.aws_vpcs.project.ids)
  cidr_block = "10.20.0.0/24"
  tags       = { Name = "lan" }
}

resource "aws_security_group" "web" {
  name        = "web"
  description = "HTTPS from anywhere, SSH from the subnet"

  ingress {
    protocol    = "tcp"
    from_port   = 443
    to_port     = 443
    cidr_blocks = ["0.0.0.0/0"]
  }

  ingress {
    description = "SSH"
    protocol    = "tcp"
    from_port   = 22
    to_port     = 22
    cidr_blocks = [aws_subnet.lan.cidr_block]
  }

  ingress {
    description = "Ping"
    protocol    = "icmp"
    from_port   = 8
    to_port     = 0
    cidr_blocks = ["0.0.0.0/0"]
  }

  ingress {
    protocol    = "50"
    from_port   = 0
    to_port     = 0
    cidr_blocks = ["10.0.0.0/8"]
  }

  egress {
    protocol    = "-1"
    from_port   = 0
    to_port     = 0
    cidr_blocks = ["0.0.0.0/0"]
  }
}

resource "aws_key_pair" "admin" {
  key_name   = "admin"
  public_key = var.public_key
}

resource "aws_instance" "web" {
  ami                    = var.image
  instance_type          = var.instance_type
  subnet_id              = aws_subnet.lan.id
  vpc_security_group_ids = [aws_security_group.web.id]
  key_name               = aws_key_pair.admin.key_name
  user_data              = "#cloud-config\ntimezone: UTC\n"
  tags                   = { Name = "web", Role = "frontend" }
}

# Do not take the zone from the instance: replacing the instance would then replace the volume too.
resource "aws_ebs_volume" "data" {
  availability_zone = "us-east-1a"
  size              = 1
  tags              = { Name = "web-data" }
}

resource "aws_volume_attachment" "data" {
  instance_id                    = aws_instance.web.id
  volume_id                      = aws_ebs_volume.data.id
  device_name                    = "/dev/sdf"
  skip_destroy                   = true # The termination of the running instance releases the volume.
}

output "address" {
  value = aws_instance.web.private_ip
}
