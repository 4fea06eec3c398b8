# Checks the module for AWS with the example of docs/operate/terraform.md. Only the mock is ever applied.

mock_provider "aws" {}

override_resource {
  target = aws_secretsmanager_secret.token["coordinator"]
  values = { arn = "arn:aws:secretsmanager:eu-central-1:123456789012:secret:coordinator" }
}
override_resource {
  target = aws_secretsmanager_secret.token["node"]
  values = { arn = "arn:aws:secretsmanager:eu-central-1:123456789012:secret:node" }
}
override_resource {
  target = aws_secretsmanager_secret.token["node2"]
  values = { arn = "arn:aws:secretsmanager:eu-central-1:123456789012:secret:node2" }
}
override_resource {
  target = aws_secretsmanager_secret.token["node3"]
  values = { arn = "arn:aws:secretsmanager:eu-central-1:123456789012:secret:node3" }
}
override_resource {
  target = aws_secretsmanager_secret.token["operator"]
  values = { arn = "arn:aws:secretsmanager:eu-central-1:123456789012:secret:operator" }
}

run "the_example_is_planned_from_nothing" {
  command = plan

  assert {
    condition     = length(aws_instance.machine) == 9 && aws_instance.machine["eu-central-1-node-2"].instance_type == "g6.2xlarge"
    error_message = "The example has five coordinators, and four nodes with GPUs."
  }
}

run "networks_are_private_and_rights_are_least" {
  assert {
    condition = length(aws_vpc_peering_connection.pair) == 3 && alltrue([for from in keys(aws_vpc.region) : (
      toset([for route in aws_route.peer : route.destination_cidr_block if route.route_table_id == aws_route_table.private[from].id]) ==
      toset([for to, network in aws_vpc.region : network.cidr_block if to != from]) &&
      aws_route.out[from].nat_gateway_id == aws_nat_gateway.region[from].id
    )])
    error_message = "A region lacks a route to another one, or its way out."
  }
  assert {
    condition = alltrue([for route in aws_route.peer : anytrue([for pair in aws_vpc_peering_connection.pair :
      pair.id == route.vpc_peering_connection_id && contains([pair.vpc_id, pair.peer_vpc_id], aws_vpc.region[route.region].id) &&
      contains([for name in [pair.region, pair.peer_region] : aws_vpc.region[name].cidr_block], route.destination_cidr_block)
    ])])
    error_message = "A route takes the peering of other regions."
  }
  assert {
    condition = alltrue([for name, group in aws_security_group.role :
      toset(group.ingress[*].from_port) == toset(endswith(name, "node") ? [22, 7400] : [22, 7100, 7200, 8000]) &&
      alltrue([for cidr in flatten(group.ingress[*].cidr_blocks) : startswith(cidr, "10.")])
    ])
    error_message = "A security group admits too much or too little."
  }
  assert {
    condition = { for role, permissions in aws_iam_role_policy.machine : role => flatten([
      for statement in jsondecode(permissions.policy).Statement : [for arn in statement.Resource : "${join(",", statement.Action)} ${arn}"]
      if strcontains(join(",", statement.Action), "secretsmanager")
      ]) } == {
      node  = ["secretsmanager:GetSecretValue arn:aws:secretsmanager:*:123456789012:secret:node"]
      node2 = ["secretsmanager:GetSecretValue arn:aws:secretsmanager:*:123456789012:secret:node2"]
      node3 = ["secretsmanager:GetSecretValue arn:aws:secretsmanager:*:123456789012:secret:node3"]
      coordinator = [
        "secretsmanager:GetSecretValue arn:aws:secretsmanager:*:123456789012:secret:coordinator",
        "secretsmanager:PutSecretValue arn:aws:secretsmanager:eu-central-1:123456789012:secret:coordinator",
        "secretsmanager:PutSecretValue arn:aws:secretsmanager:eu-central-1:123456789012:secret:node",
        "secretsmanager:PutSecretValue arn:aws:secretsmanager:eu-central-1:123456789012:secret:node2",
        "secretsmanager:PutSecretValue arn:aws:secretsmanager:eu-central-1:123456789012:secret:node3",
        "secretsmanager:PutSecretValue arn:aws:secretsmanager:eu-central-1:123456789012:secret:operator",
      ]
    }
    error_message = "A role has other permissions to the tokens than it needs."
  }
  assert {
    condition = alltrue([for name, machine in aws_instance.machine :
      machine.iam_instance_profile == "helixflow-default-${module.fleet.machines[name].account}" && machine.private_ip == output.machines[name].address &&
      machine.metadata_options[0].http_tokens == "required" && length(machine.user_data_base64) < 16384 &&
      strcontains(module.fleet.cloud_init[name], "IDENTITY='${machine.iam_instance_profile}'")
    ])
    error_message = "A machine has a wrong role, address or user data."
  }
}

run "a_new_package_changes_no_machine" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }

  assert {
    condition     = alltrue([for name, machine in aws_instance.machine : machine.user_data_base64 != base64gzip(module.fleet.cloud_init[name])])
    error_message = "An existing machine gets the new user data."
  }
}

run "a_replaced_machine_gets_the_new_package" {
  command = plan
  variables {
    package_url = "https://downloads.example/next.deb"
  }
  plan_options {
    replace = [aws_instance.machine["eu-central-1-coordinator-1"]]
  }

  assert {
    condition     = [for name, machine in aws_instance.machine : name if machine.user_data_base64 == base64gzip(module.fleet.cloud_init[name])] == ["eu-central-1-coordinator-1"]
    error_message = "Not exactly the replaced machine gets the new user data."
  }
}
