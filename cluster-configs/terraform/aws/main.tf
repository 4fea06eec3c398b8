# A HelixFlow cluster on AWS: a VPC in each region, all of them peered, and join tokens in Secrets Manager.

terraform {
  required_version = ">= 1.9"
  required_providers {
    aws = { source = "hashicorp/aws", version = "~> 6.46" }
  }
}

provider "aws" {
  region = local.home
  default_tags {
    tags = { helixflow-cluster = local.cluster }
  }
}

module "fleet" {
  source = "../fleet"

  name            = var.name
  regions         = var.regions
  package_url     = var.package_url
  package_sha256  = var.package_sha256
  ssh_public_key  = var.ssh_public_key
  network_cidr    = var.network_cidr
  client_cidrs    = var.client_cidrs
  operator_cidrs  = var.operator_cidrs
  node_disk_gb    = var.node_disk_gb
  driver_packages = var.driver_packages
  vllm_version    = var.vllm_version
  settings        = var.settings

  store_script = file("${path.module}/store.sh")
  secrets      = { for role, secret in aws_secretsmanager_secret.token : role => secret.arn }
  identities   = { for role, identity in aws_iam_role.machine : role => identity.name }
}

locals {
  cluster       = module.fleet.cluster
  regions       = module.fleet.regions
  home          = var.regions[0].name
  default_types = { coordinator = "m6i.large", node = "g6.2xlarge" }
  roles         = toset(keys(local.default_types))

  zones = merge([for name, region in local.regions : {
    for zone, cidr in region.zones : "${name}/${zone}" => { region = name, zone = zone, cidr = cidr }
  }]...)
  peerings = merge([for index, from in var.regions : {
    for to in slice(var.regions, 0, index) : "${from.name}/${to.name}" => { from = from.name, to = to.name }
  }]...)
  routes = merge([for name, pair in local.peerings : {
    "${pair.from}/${pair.to}" = { from = pair.from, to = pair.to, peering = name }
    "${pair.to}/${pair.from}" = { from = pair.to, to = pair.from, peering = name }
  }]...)
}

# Networks

resource "aws_vpc" "region" {
  for_each   = local.regions
  region     = each.key
  cidr_block = each.value.cidr
  tags       = { Name = local.cluster }
}

resource "aws_subnet" "zone" {
  for_each          = local.zones
  region            = each.value.region
  vpc_id            = aws_vpc.region[each.value.region].id
  availability_zone = each.value.zone
  cidr_block        = each.value.cidr
}

# Its routes are resources of their own, so that those to connected networks can be added from elsewhere.
resource "aws_route_table" "private" {
  for_each = local.regions
  region   = each.key
  vpc_id   = aws_vpc.region[each.key].id
  tags     = { Name = "${local.cluster}-private" }
}

resource "aws_route_table_association" "private" {
  for_each       = local.zones
  region         = each.value.region
  subnet_id      = aws_subnet.zone[each.key].id
  route_table_id = aws_route_table.private[each.value.region].id
}

resource "aws_vpc_peering_connection" "pair" {
  for_each    = local.peerings
  region      = each.value.from
  vpc_id      = aws_vpc.region[each.value.from].id
  peer_region = each.value.to
  peer_vpc_id = aws_vpc.region[each.value.to].id
}

resource "aws_vpc_peering_connection_accepter" "pair" {
  for_each                  = local.peerings
  region                    = each.value.to
  vpc_peering_connection_id = aws_vpc_peering_connection.pair[each.key].id
  auto_accept               = true
}

resource "aws_route" "peer" {
  for_each                  = local.routes
  region                    = each.value.from
  route_table_id            = aws_route_table.private[each.value.from].id
  destination_cidr_block    = local.regions[each.value.to].cidr
  vpc_peering_connection_id = aws_vpc_peering_connection_accepter.pair[each.value.peering].vpc_peering_connection_id
}

resource "aws_security_group" "role" {
  for_each = { for pair in setproduct(keys(local.regions), local.roles) : join("/", pair) => { region = pair[0], role = pair[1] } }
  region   = each.value.region
  name     = "${local.cluster}-${each.value.role}"
  vpc_id   = aws_vpc.region[each.value.region].id

  dynamic "ingress" {
    for_each = { for name, rule in module.fleet.ingress : name => rule if rule.role == each.value.role }
    content {
      description = ingress.key
      protocol    = "tcp"
      from_port   = ingress.value.port
      to_port     = ingress.value.port
      cidr_blocks = ingress.value.sources
    }
  }
  dynamic "egress" {
    for_each = module.fleet.egress
    content {
      description = egress.key
      protocol    = "tcp"
      from_port   = egress.value.from
      to_port     = egress.value.to
      cidr_blocks = egress.value.destinations
    }
  }
}

# The way out: a NAT gateway, alone in the region's public subnet

resource "aws_internet_gateway" "region" {
  for_each = local.regions
  region   = each.key
  vpc_id   = aws_vpc.region[each.key].id
}

resource "aws_subnet" "public" {
  for_each          = { for region in var.regions : region.name => region.zones[0] }
  region            = each.key
  vpc_id            = aws_vpc.region[each.key].id
  availability_zone = each.value
  cidr_block        = local.regions[each.key].spare_cidr
}

resource "aws_route_table" "public" {
  for_each = local.regions
  region   = each.key
  vpc_id   = aws_vpc.region[each.key].id

  route {
    cidr_block = "0.0.0.0/0"
    gateway_id = aws_internet_gateway.region[each.key].id
  }
}

resource "aws_route_table_association" "public" {
  for_each       = local.regions
  region         = each.key
  subnet_id      = aws_subnet.public[each.key].id
  route_table_id = aws_route_table.public[each.key].id
}

resource "aws_eip" "nat" {
  for_each = local.regions
  region   = each.key
  domain   = "vpc"
}

resource "aws_nat_gateway" "region" {
  for_each      = local.regions
  region        = each.key
  allocation_id = aws_eip.nat[each.key].id
  subnet_id     = aws_subnet.public[each.key].id
  depends_on    = [aws_route_table_association.public]
}

resource "aws_route" "out" {
  for_each               = local.regions
  region                 = each.key
  route_table_id         = aws_route_table.private[each.key].id
  destination_cidr_block = "0.0.0.0/0"
  nat_gateway_id         = aws_nat_gateway.region[each.key].id
}

# Join tokens: Terraform makes empty secrets, and coordinators fill them

resource "aws_secretsmanager_secret" "token" {
  for_each = toset(concat(keys(module.fleet.accounts), ["operator"]))
  # The deletion of replicas takes a while, during which their name is taken.
  name_prefix             = "${local.cluster}-${each.key}-"
  recovery_window_in_days = 0

  dynamic "replica" {
    for_each = setsubtract(keys(local.regions), [local.home])
    content {
      region = replica.value
    }
  }
}

resource "aws_iam_role" "machine" {
  for_each = module.fleet.accounts
  name     = "${local.cluster}-${each.key}"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
}

resource "aws_iam_role_policy" "machine" {
  for_each = module.fleet.accounts
  role     = aws_iam_role.machine[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = concat([
      {
        Effect   = "Allow"
        Action   = ["secretsmanager:GetSecretValue"]
        Resource = [replace(aws_secretsmanager_secret.token[each.key].arn, ":${local.home}:", ":*:")]
      },
      # For Session Manager. AWS's own policy for it would let a machine read every parameter of the account.
      {
        Effect = "Allow"
        Action = [
          "ssm:UpdateInstanceInformation", "ssmmessages:CreateControlChannel", "ssmmessages:CreateDataChannel",
          "ssmmessages:OpenControlChannel", "ssmmessages:OpenDataChannel",
        ]
        Resource = ["*"]
      }],
      each.value == "node" ? [] : [{
        Effect   = "Allow"
        Action   = ["secretsmanager:PutSecretValue"]
        Resource = [for secret in aws_secretsmanager_secret.token : secret.arn]
      }],
    )
  })
}

resource "aws_iam_instance_profile" "machine" {
  for_each = module.fleet.accounts
  name     = "${local.cluster}-${each.key}"
  role     = aws_iam_role.machine[each.key].name
}

# Machines

data "aws_ami" "ubuntu" {
  for_each    = local.regions
  region      = each.key
  owners      = ["099720109477"] # Canonical
  most_recent = true

  filter {
    name   = "name"
    values = ["ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-*"]
  }
}

resource "aws_instance" "machine" {
  for_each               = module.fleet.machines
  region                 = each.value.region
  ami                    = data.aws_ami.ubuntu[each.value.region].id
  instance_type          = coalesce(each.value.type, local.default_types[each.value.role])
  subnet_id              = aws_subnet.zone["${each.value.region}/${each.value.zone}"].id
  private_ip             = each.value.address
  vpc_security_group_ids = [aws_security_group.role["${each.value.region}/${each.value.role}"].id]
  iam_instance_profile   = aws_iam_instance_profile.machine[each.value.account].name
  tags                   = { Name = "${local.cluster}-${each.key}" }
  # User data may have 16 KB.
  user_data_base64 = base64gzip(module.fleet.cloud_init[each.key])

  root_block_device {
    volume_type = "gp3"
    volume_size = each.value.disk_gb
    encrypted   = true
  }
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  depends_on = [aws_route.out, aws_route.peer, aws_route_table_association.private, aws_iam_role_policy.machine]
  # These would stop or replace all coordinators at once. They reach a machine when it is replaced with -replace.
  lifecycle {
    ignore_changes = [ami, iam_instance_profile, instance_type, user_data_base64, root_block_device]
  }
}

output "cluster" {
  description = "The name of the cluster."
  value       = local.cluster
}

output "endpoints" {
  description = "The gRPC addresses of the coordinators."
  value       = module.fleet.endpoints
}

output "machines" {
  description = "Each machine's id in the cloud, role, region, zone and address."
  value = { for name, machine in module.fleet.machines : name => {
    id = aws_instance.machine[name].id, role = machine.role, region = machine.region, zone = machine.zone, address = machine.address
  } }
}

output "networks" {
  description = "The id of each region's network, for connecting others to it."
  value       = { for name, network in aws_vpc.region : name => network.id }
}

output "operator_token_command" {
  description = "Prints a token with which an operator joins."
  value       = "aws secretsmanager get-secret-value --region ${local.home} --secret-id ${aws_secretsmanager_secret.token["operator"].arn} --query SecretString --output text"
}

output "remote_command" {
  description = "Opens a shell on the first coordinator, without a connected network."
  value       = "aws ssm start-session --region ${local.home} --target ${aws_instance.machine[module.fleet.founder].id}"
}
