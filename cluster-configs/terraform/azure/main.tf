# A HelixFlow cluster on Azure: a virtual network in each region, all of them peered, and join tokens in Key Vault.

terraform {
  required_version = ">= 1.9"
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
  }
}

provider "azurerm" {
  features {
    # With the tokens of a destroyed cluster, nobody would found the next one.
    key_vault {
      purge_soft_delete_on_destroy    = true
      recover_soft_deleted_key_vaults = false
    }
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
  secrets      = { for role, vault in azurerm_key_vault.token : role => "${vault.vault_uri}secrets/join-token" }
  identities   = { for role, identity in azurerm_user_assigned_identity.machine : role => identity.client_id }
}

data "azurerm_client_config" "current" {}

locals {
  cluster       = module.fleet.cluster
  regions       = module.fleet.regions
  home          = var.regions[0].name
  group         = azurerm_resource_group.cluster.name
  default_types = { coordinator = "Standard_D2s_v5", node = "Standard_NC24ads_A100_v4" }
  roles         = toset(keys(local.default_types))
  tokens        = toset(concat(keys(module.fleet.accounts), ["operator"]))

  # A rule for each network, since Azure refuses overlapping ones in the same rule. Its own rules admit all peered networks,
  # unless one before them denies that.
  rules = { for role in local.roles : role => flatten([
    [for rule in module.fleet.ingress : [
      for cidr in rule.sources : { direction = "Inbound", access = "Allow", ports = tostring(rule.port), from = cidr, to = "*" }
    ] if rule.role == role],
    [for rule in module.fleet.egress : [
      for cidr in rule.destinations : { direction = "Outbound", access = "Allow", ports = join("-", distinct([rule.from, rule.to])), from = "*", to = cidr }
    ]],
    [for direction in ["Inbound", "Outbound"] : { direction = direction, access = "Deny", ports = "*", from = "*", to = "*" }],
  ]) }
}

resource "azurerm_resource_group" "cluster" {
  name     = local.cluster
  location = local.home
}

# Networks

resource "azurerm_virtual_network" "region" {
  for_each            = local.regions
  name                = "${local.cluster}-${each.key}"
  resource_group_name = local.group
  location            = each.key
  address_space       = [each.value.cidr]
}

resource "azurerm_subnet" "region" {
  for_each                        = local.regions
  name                            = "machines"
  resource_group_name             = local.group
  virtual_network_name            = azurerm_virtual_network.region[each.key].name
  address_prefixes                = [cidrsubnet(each.value.cidr, 1, 0)] # The other half is free for a gateway or Bastion.
  default_outbound_access_enabled = false
}

resource "azurerm_virtual_network_peering" "pair" {
  for_each = {
    for pair in setproduct(keys(local.regions), keys(local.regions)) : join("/", pair) => { from = pair[0], to = pair[1] } if pair[0] != pair[1]
  }
  name                      = each.value.to
  resource_group_name       = local.group
  virtual_network_name      = azurerm_virtual_network.region[each.value.from].name
  remote_virtual_network_id = azurerm_virtual_network.region[each.value.to].id
  # A network cannot be peered while its subnet changes.
  depends_on = [azurerm_subnet_nat_gateway_association.region]
}

resource "azurerm_network_security_group" "role" {
  for_each            = { for pair in setproduct(keys(local.regions), local.roles) : join("/", pair) => { region = pair[0], role = pair[1] } }
  name                = "${local.cluster}-${each.value.region}-${each.value.role}"
  resource_group_name = local.group
  location            = each.value.region

  dynamic "security_rule" {
    for_each = local.rules[each.value.role]
    content {
      name                       = "rule-${security_rule.key}"
      priority                   = 100 + security_rule.key
      direction                  = security_rule.value.direction
      access                     = security_rule.value.access
      protocol                   = security_rule.value.access == "Allow" ? "Tcp" : "*"
      source_address_prefix      = security_rule.value.from
      source_port_range          = "*"
      destination_address_prefix = security_rule.value.to
      destination_port_range     = security_rule.value.ports
    }
  }
}

# The way out

resource "azurerm_public_ip" "nat" {
  for_each            = local.regions
  name                = "${local.cluster}-${each.key}"
  resource_group_name = local.group
  location            = each.key
  allocation_method   = "Static"
}

resource "azurerm_nat_gateway" "region" {
  for_each            = local.regions
  name                = "${local.cluster}-${each.key}"
  resource_group_name = local.group
  location            = each.key
}

resource "azurerm_nat_gateway_public_ip_association" "region" {
  for_each             = local.regions
  nat_gateway_id       = azurerm_nat_gateway.region[each.key].id
  public_ip_address_id = azurerm_public_ip.nat[each.key].id
}

resource "azurerm_subnet_nat_gateway_association" "region" {
  for_each       = local.regions
  nat_gateway_id = azurerm_nat_gateway.region[each.key].id
  subnet_id      = azurerm_subnet.region[each.key].id
}

# Join tokens: a vault for each, so that permissions differ although Terraform makes no secret, whose value it would keep in its state

resource "azurerm_key_vault" "token" {
  for_each = local.tokens
  # The name has at most 24 characters, and is unique in all of Azure.
  name                       = "hf-${substr(replace(each.key, "/^node([0-9])/", "nod$1"), 0, 4)}-${substr(sha256("${data.azurerm_client_config.current.subscription_id}/${local.cluster}"), 0, 16)}"
  resource_group_name        = local.group
  location                   = local.home
  tenant_id                  = data.azurerm_client_config.current.tenant_id
  sku_name                   = "standard"
  rbac_authorization_enabled = true
  soft_delete_retention_days = 7
}

resource "azurerm_user_assigned_identity" "machine" {
  for_each            = module.fleet.accounts
  name                = "${local.cluster}-${each.key}"
  resource_group_name = local.group
  location            = local.home
}

moved {
  from = azurerm_role_assignment.read
  to   = azurerm_role_assignment.read["node"]
}

resource "azurerm_role_assignment" "read" {
  for_each             = { for account, role in module.fleet.accounts : account => role if role == "node" }
  scope                = azurerm_key_vault.token[each.key].id
  role_definition_name = "Key Vault Secrets User"
  principal_id         = azurerm_user_assigned_identity.machine[each.key].principal_id
  principal_type       = "ServicePrincipal"
}

resource "azurerm_role_assignment" "write" {
  for_each             = local.tokens
  scope                = azurerm_key_vault.token[each.key].id
  role_definition_name = "Key Vault Secrets Officer"
  principal_id         = azurerm_user_assigned_identity.machine["coordinator"].principal_id
  principal_type       = "ServicePrincipal"
}

# Machines

resource "azurerm_network_interface" "machine" {
  for_each                       = module.fleet.machines
  name                           = "${local.cluster}-${each.key}"
  resource_group_name            = local.group
  location                       = each.value.region
  accelerated_networking_enabled = each.value.role == "node"

  ip_configuration {
    name                          = "private"
    subnet_id                     = azurerm_subnet.region[each.value.region].id
    private_ip_address_allocation = "Static"
    private_ip_address            = each.value.address
  }
}

resource "azurerm_network_interface_security_group_association" "machine" {
  for_each                  = module.fleet.machines
  network_interface_id      = azurerm_network_interface.machine[each.key].id
  network_security_group_id = azurerm_network_security_group.role["${each.value.region}/${each.value.role}"].id
}

resource "azurerm_linux_virtual_machine" "machine" {
  for_each              = module.fleet.machines
  name                  = "${local.cluster}-${each.key}"
  resource_group_name   = local.group
  location              = each.value.region
  zone                  = each.value.zone
  size                  = coalesce(each.value.type, local.default_types[each.value.role])
  network_interface_ids = [azurerm_network_interface.machine[each.key].id]
  custom_data           = base64encode(module.fleet.cloud_init[each.key])
  admin_username        = "ubuntu"
  # The driver's module is built on the machine, and not signed.
  secure_boot_enabled = false

  admin_ssh_key {
    username   = "ubuntu"
    public_key = trimspace(var.ssh_public_key)
  }
  identity {
    type         = "UserAssigned"
    identity_ids = [azurerm_user_assigned_identity.machine[each.value.account].id]
  }
  os_disk {
    caching              = "ReadOnly"
    storage_account_type = "Premium_LRS"
    disk_size_gb         = each.value.disk_gb
  }
  source_image_reference {
    publisher = "Canonical"
    offer     = "ubuntu-24_04-lts"
    sku       = "server"
    version   = "latest"
  }

  depends_on = [
    azurerm_network_interface_security_group_association.machine, azurerm_nat_gateway_public_ip_association.region,
    azurerm_virtual_network_peering.pair, azurerm_role_assignment.read, azurerm_role_assignment.write,
  ]
  # These would stop or replace all coordinators at once. They reach a machine when it is replaced with -replace.
  lifecycle {
    ignore_changes = [source_image_reference, size, custom_data, admin_ssh_key, os_disk, identity]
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
    id = azurerm_linux_virtual_machine.machine[name].id, role = machine.role, region = machine.region, zone = machine.zone, address = machine.address
  } }
}

output "networks" {
  description = "The id of each region's network, for connecting others to it."
  value       = { for name, network in azurerm_virtual_network.region : name => network.id }
}

output "operator_token_command" {
  description = "Prints a token with which an operator joins."
  value       = "az keyvault secret show --vault-name ${azurerm_key_vault.token["operator"].name} --name join-token --query value --output tsv"
}

output "remote_command" {
  description = "Runs the quoted command that follows it on the first coordinator, without a connected network."
  value       = "az vm run-command invoke --ids ${azurerm_linux_virtual_machine.machine[module.fleet.founder].id} --command-id RunShellScript --scripts"
}
