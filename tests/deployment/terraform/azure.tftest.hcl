# Checks the module for Azure with the example of docs/operate/terraform.md. Only the mock is ever applied.
# Terraform 1.15 crashes when it prints a failed assertion about a machine, whose user data is sensitive; the run that failed is named above that.

# The provider checks the form of every id.
mock_provider "azurerm" {
  mock_data "azurerm_client_config" {
    defaults = { tenant_id = "00000000-0000-0000-0000-000000000000" }
  }
  mock_resource "azurerm_virtual_network" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n" }
  }
  mock_resource "azurerm_subnet" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/s" }
  }
  mock_resource "azurerm_public_ip" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/publicIPAddresses/p" }
  }
  mock_resource "azurerm_nat_gateway" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/natGateways/n" }
  }
  mock_resource "azurerm_network_interface" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/networkInterfaces/i" }
  }
  mock_resource "azurerm_network_security_group" {
    defaults = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.Network/networkSecurityGroups/s" }
  }
}

override_resource {
  target = azurerm_key_vault.token["coordinator"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.KeyVault/vaults/coordinator", vault_uri = "https://coordinator.vault.azure.net/" }
}
override_resource {
  target = azurerm_key_vault.token["node"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.KeyVault/vaults/node", vault_uri = "https://node.vault.azure.net/" }
}
override_resource {
  target = azurerm_key_vault.token["node2"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.KeyVault/vaults/node2", vault_uri = "https://node2.vault.azure.net/" }
}
override_resource {
  target = azurerm_key_vault.token["node3"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.KeyVault/vaults/node3", vault_uri = "https://node3.vault.azure.net/" }
}
override_resource {
  target = azurerm_key_vault.token["operator"]
  values = { id = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.KeyVault/vaults/operator", vault_uri = "https://operator.vault.azure.net/" }
}
override_resource {
  target = azurerm_user_assigned_identity.machine["coordinator"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/coordinator"
    principal_id = "00000000-0000-0000-0000-000000000001"
    client_id    = "client-coordinator"
  }
}
override_resource {
  target = azurerm_user_assigned_identity.machine["node"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/node"
    principal_id = "00000000-0000-0000-0000-000000000002"
    client_id    = "client-node"
  }
}
override_resource {
  target = azurerm_user_assigned_identity.machine["node2"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/node2"
    principal_id = "00000000-0000-0000-0000-000000000012"
    client_id    = "client-node2"
  }
}
override_resource {
  target = azurerm_user_assigned_identity.machine["node3"]
  values = {
    id           = "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/node3"
    principal_id = "00000000-0000-0000-0000-000000000013"
    client_id    = "client-node3"
  }
}

run "the_example_is_planned_from_nothing" {
  command = plan

  assert {
    condition     = length(azurerm_linux_virtual_machine.machine) == 9 && azurerm_linux_virtual_machine.machine["westeurope-node-2"].size == "Standard_NC24ads_A100_v4"
    error_message = "The example has five coordinators, and four nodes with GPUs."
  }
}

run "networks_are_private_and_rights_are_least" {
  assert {
    condition     = length(azurerm_virtual_network_peering.pair) == 6 && length(azurerm_subnet_nat_gateway_association.region) == 3
    error_message = "A region lacks a peering, or its way out."
  }
  assert {
    condition = alltrue([for name, group in azurerm_network_security_group.role :
      toset([for rule in group.security_rule : rule.destination_port_range if rule.direction == "Inbound" && startswith(rule.source_address_prefix, "10.")]) ==
      toset(endswith(name, "node") ? ["22", "7400"] : ["22", "7100", "7200", "8000"]) &&
      [for rule in group.security_rule : rule.access if rule.direction == "Inbound" && !startswith(rule.source_address_prefix, "10.")] == ["Deny"] &&
      max([for rule in group.security_rule : rule.priority if rule.access == "Allow"]...) < min([for rule in group.security_rule : rule.priority if rule.access == "Deny"]...)
    ])
    error_message = "A security group admits too much or too little."
  }
  assert {
    condition = alltrue([for account in ["node", "node2", "node3"] : [for right in concat(values(azurerm_role_assignment.read), values(azurerm_role_assignment.write)) :
      "${right.role_definition_name}: ${basename(right.scope)}" if right.principal_id == azurerm_user_assigned_identity.machine[account].principal_id
    ] == ["Key Vault Secrets User: ${account}"]]) && length(distinct(values(azurerm_key_vault.token)[*].name)) == 5
    error_message = "A node may do more than read its own token."
  }
  assert {
    condition = alltrue([for name, machine in azurerm_linux_virtual_machine.machine :
      basename(one(machine.identity[0].identity_ids)) == module.fleet.machines[name].account &&
      azurerm_network_interface.machine[name].ip_configuration[0].private_ip_address == output.machines[name].address &&
      azurerm_network_interface.machine[name].ip_configuration[0].public_ip_address_id == null &&
      strcontains(base64decode(machine.custom_data), "IDENTITY='client-${module.fleet.machines[name].account}'") &&
      strcontains(base64decode(machine.custom_data), "SECRET_node='https://node.vault.azure.net/secrets/join-token'")
    ])
    error_message = "A machine has a wrong identity, address or user data."
  }
}

run "a_new_package_changes_no_machine" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }

  assert {
    condition     = alltrue([for name, machine in azurerm_linux_virtual_machine.machine : machine.custom_data != base64encode(module.fleet.cloud_init[name])])
    error_message = "An existing machine gets the new user data."
  }
}

run "a_replaced_machine_gets_the_new_package" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }
  plan_options {
    replace = [azurerm_linux_virtual_machine.machine["westeurope-coordinator-1"]]
  }

  assert {
    condition     = [for name, machine in azurerm_linux_virtual_machine.machine : name if machine.custom_data == base64encode(module.fleet.cloud_init[name])] == ["westeurope-coordinator-1"]
    error_message = "Not exactly the replaced machine gets the new user data."
  }
}
