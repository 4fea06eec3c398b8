# Checks the module for Google Cloud with the example of docs/operate/terraform.md. Only the mock is ever applied.

mock_provider "google" {}

override_resource {
  target = google_service_account.machine["coordinator"]
  values = { email = "coordinator@example.iam.gserviceaccount.com" }
}
override_resource {
  target = google_service_account.machine["node"]
  values = { email = "node@example.iam.gserviceaccount.com" }
}
override_resource {
  target = google_service_account.machine["node2"]
  values = { email = "node2@example.iam.gserviceaccount.com" }
}
override_resource {
  target = google_service_account.machine["node3"]
  values = { email = "node3@example.iam.gserviceaccount.com" }
}

run "the_example_is_planned_from_nothing" {
  command = plan

  assert {
    condition     = length(google_compute_instance.machine) == 9 && google_compute_instance.machine["europe-west4-node-2"].machine_type == "g2-standard-8"
    error_message = "The example has five coordinators, and four nodes with GPUs."
  }
}

run "each_type_gets_a_disk_that_it_can_boot_from" {
  command = plan
  variables {
    regions = [for name, type in { a = null, b = "a3-highgpu-8g", c = "g4-standard-48" } : { name = "r${name}", zones = ["r${name}-a"], node_type = type }]
  }

  assert {
    condition     = [for name, machine in google_compute_instance.machine : name if machine.boot_disk[0].initialize_params[0].type != "pd-balanced"] == ["rc-node-1"]
    error_message = "Not exactly the machine of the fourth generation gets a Hyperdisk."
  }
}

run "networks_are_private_and_rights_are_least" {
  assert {
    condition     = length(google_compute_subnetwork.region) == 3 && keys(google_compute_router_nat.region) == keys(google_compute_subnetwork.region)
    error_message = "A region lacks its subnet, or its way out."
  }
  assert {
    condition = alltrue([for role, ports in { coordinator = ["22", "7100", "7200", "8000"], node = ["22", "7400"] } : toset(ports) == toset(flatten([
      for rule in google_compute_firewall.ingress : one(rule.allow).ports if toset([for email in rule.target_service_accounts : split("@", email)[0]]) == toset(role == "node" ? ["node", "node2", "node3"] : [role])
    ]))])
    error_message = "A role has other ports open than it needs."
  }
  assert {
    condition = alltrue([for name, rule in google_compute_firewall.ingress :
      length(rule.source_ranges) > 0 && alltrue([for cidr in rule.source_ranges : startswith(cidr, "10.") || endswith(name, "-iap")])
    ])
    error_message = "A port is open to the internet."
  }
  assert {
    condition = alltrue([for account in ["node", "node2", "node3"] : [
      for right in concat(values(google_secret_manager_secret_iam_member.read), values(google_secret_manager_secret_iam_member.write)) :
      "${right.role} ${right.secret_id}" if startswith(right.member, "serviceAccount:${account}@")
    ] == ["roles/secretmanager.secretAccessor ${google_secret_manager_secret.token[account].id}"]])
    error_message = "A node may do more than read its own token."
  }
  assert {
    condition = alltrue([for name, machine in google_compute_instance.machine :
      startswith(machine.service_account[0].email, "${module.fleet.machines[name].account}@") &&
      machine.network_interface[0].network_ip == output.machines[name].address && length(machine.network_interface[0].access_config) == 0 &&
      (machine.scheduling[0].on_host_maintenance == "TERMINATE") == (output.machines[name].role == "node") &&
      strcontains(machine.metadata.user-data, "IDENTITY='${machine.service_account[0].email}'")
    ])
    error_message = "A machine has a wrong account, address, scheduling or user data."
  }
}

run "a_new_package_changes_no_machine" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }

  assert {
    condition     = alltrue([for name, machine in google_compute_instance.machine : machine.metadata.user-data != tostring(module.fleet.cloud_init[name])])
    error_message = "An existing machine gets the new user data."
  }
}

run "a_replaced_machine_gets_the_new_package" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }
  plan_options {
    replace = [google_compute_instance.machine["europe-west4-coordinator-1"]]
  }

  assert {
    condition     = [for name, machine in google_compute_instance.machine : name if machine.metadata.user-data == tostring(module.fleet.cloud_init[name])] == ["europe-west4-coordinator-1"]
    error_message = "Not exactly the replaced machine gets the new user data."
  }
}
