# What does not depend on the cloud: the machines with their addresses, the firewall's rules, and cloud-init. It needs no provider.

terraform {
  required_version = ">= 1.9"
}

variable "store_script" {
  description = "The cloud's store.sh, with which machine.sh reads and writes join tokens."
  type        = string
}

variable "secrets" {
  description = "Where store.sh finds the join token of each account, and of `operator`."
  type        = map(string)
}

variable "identities" {
  description = "The identity whose credentials store.sh asks the metadata service for, by account."
  type        = map(string)
}

locals {
  cluster = "${var.name}-${terraform.workspace}"

  # A region has a /19 and a zone a /22 of it. The last /22 is for what a cloud needs besides, such as a NAT gateway.
  regions = { for index, region in var.regions : region.name => {
    cidr       = cidrsubnet(var.network_cidr, 3, index)
    zones      = { for number, zone in region.zones : zone => cidrsubnet(var.network_cidr, 6, 8 * index + number) }
    spare_cidr = cidrsubnet(var.network_cidr, 6, 8 * index + 7)
  } }

  # The nodes of each region have their own cloud identity and join token. The first region's has no number, so that a cluster
  # with one identity for all nodes is upgraded in place.
  node_accounts = { for index, region in var.regions : region.name => index == 0 ? "node" : "node${index + 1}" }

  # Clouds reserve the first addresses of a subnet. Each role has its own range, so that a new machine moves no other.
  first_host          = { coordinator = 10, node = 100 }
  coordinator_disk_gb = 50

  machines = merge(flatten([for region in var.regions : [
    for role, count in { coordinator = region.coordinators, node = region.nodes } : {
      for index in range(count) : "${region.name}-${role}-${index + 1}" => {
        role    = role
        account = role == "node" ? local.node_accounts[region.name] : role
        region  = region.name
        zone    = element(region.zones, index)
        address = cidrhost(local.regions[region.name].zones[element(region.zones, index)], local.first_host[role] + index + 1)
        type    = role == "node" ? region.node_type : region.coordinator_type
        disk_gb = role == "node" ? var.node_disk_gb : local.coordinator_disk_gb
      }
    }
  ]])...)

  founder      = "${var.regions[0].name}-coordinator-1"
  coordinators = [for machine in local.machines : machine.address if machine.role == "coordinator"]
  networks     = distinct(concat([var.network_cidr], var.client_cidrs, var.operator_cidrs))

  # Metrics have no authentication. They are on the loopback address, unless the settings move them.
  metrics_ingress = { for role, settings in var.settings : "${role}-metrics" => {
    role = role, port = tonumber(regex("[0-9]+$", settings["http.listen"])), sources = distinct(var.operator_cidrs)
  } if contains(keys(settings), "http.listen") }

  ingress = merge(local.metrics_ingress, {
    grpc            = { role = "coordinator", port = 7100, sources = local.networks }
    http            = { role = "coordinator", port = 8000, sources = local.networks }
    raft            = { role = "coordinator", port = 7200, sources = formatlist("%s/32", local.coordinators) }
    shards          = { role = "node", port = 7400, sources = [var.network_cidr] }
    coordinator-ssh = { role = "coordinator", port = 22, sources = distinct(var.operator_cidrs) }
    node-ssh        = { role = "node", port = 22, sources = distinct(var.operator_cidrs) }
  })

  # What machine.sh knows. None of it is secret.
  facts = { for name, machine in local.machines : name => merge({ for token, secret in var.secrets : "SECRET_${token}" => secret }, {
    CLUSTER         = local.cluster
    ROLE            = machine.role
    REGION          = machine.region
    ADDRESS         = machine.address
    IS_FOUNDER      = name == local.founder
    COORDINATORS    = join(",", formatlist("%s:7100", local.coordinators))
    PACKAGE_URL     = var.package_url
    PACKAGE_SHA256  = var.package_sha256
    DRIVER_PACKAGES = machine.role == "node" ? join(" ", var.driver_packages) : ""
    VLLM_RELEASE    = machine.role == "node" ? var.vllm_version : ""
    IDENTITY        = var.identities[machine.account]
    ACCOUNT         = machine.account
    NODE_ACCOUNTS   = join(" ", [for region, account in local.node_accounts : "${region}=${account}"])
  }) }

  engines = { for key in ["engines"] : key => jsonencode(["vllm"]) if var.vllm_version != "" }

  # The quotes keep Azure's zone "1" a string.
  overrides = { for name, machine in local.machines : name => {
    for key, value in merge({ for key in ["zone"] : key => jsonencode(machine.zone) if machine.role == "node" }, { for key, value in local.engines : key => value if machine.role == "node" }, lookup(var.settings, machine.role, {})) :
    "HELIXFLOW_CONFIG__${upper(replace(key, ".", "__"))}" => value
  } }

  renewal_units = {
    "/etc/systemd/system/helixflow-tokens.service" = <<-UNIT
      [Unit]
      Description=Renews the join tokens in the secret store
      [Service]
      Type=oneshot
      ExecStart=/usr/local/sbin/helixflow-machine renew
    UNIT
    # All coordinators wake at the same time, so that one of them finds that it leads.
    "/etc/systemd/system/helixflow-tokens.timer" = <<-UNIT
      [Timer]
      OnCalendar=hourly
      AccuracySec=1s
      [Install]
      WantedBy=timers.target
    UNIT
  }

  # Ubuntu's daily upgrades would part the driver's libraries from the loaded module, or bring a kernel for which it does not build.
  # A hold of driver_packages would not cover their dependencies.
  kept_packages = {
    "/etc/apt/apt.conf.d/51helixflow" = "Unattended-Upgrade::Package-Blacklist { \"linux-\"; \".*nvidia\"; };\n"
  }

  files = { for name, machine in local.machines : name => merge({
    "/usr/local/sbin/helixflow-machine"         = file("${path.module}/machine.sh")
    "/var/lib/cloud/scripts/per-boot/helixflow" = "#!/bin/sh\nexec /usr/local/sbin/helixflow-machine boot\n"
    "/etc/helixflow/store.sh"                   = var.store_script
    "/etc/helixflow/machine.env"                = join("", [for key, value in local.facts[name] : "${key}='${value}'\n"])
    "/etc/helixflow/settings.env"               = join("", [for key, value in local.overrides[name] : "${key}='${value}'\n"])

    "/etc/systemd/system/helixflow-${machine.role}.service.d/settings.conf" = "[Service]\nEnvironmentFile=/etc/helixflow/settings.env\n"
    # After an upgrade of a library, Ubuntu would restart the service on all machines within the same hour.
    "/etc/needrestart/conf.d/helixflow.conf" = "$nrconf{override_rc}{qr(^helixflow-)} = 0;\n"
  }, machine.role == "coordinator" ? local.renewal_units : local.kept_packages) }
}

output "cluster" {
  description = "The name of the cluster, with which the names of its resources begin."
  value       = local.cluster

  precondition {
    condition     = can(regex("^[a-z0-9]{1,10}$", terraform.workspace))
    error_message = "The workspace is part of names: select one of up to 10 lowercase letters and digits, such as staging."
  }
}

output "regions" {
  description = "The addresses of each region and of its zones."
  value       = local.regions
}

output "accounts" {
  description = "The role of each cloud identity. An account may read the join token of its own name."
  value       = merge({ coordinator = "coordinator" }, { for account in values(local.node_accounts) : account => "node" })
}

output "machines" {
  description = "Each machine's role, account, region, zone, address, disk and type, which is null for the cloud's default."
  value       = local.machines
}

output "founder" {
  description = "The only machine that may found the cluster."
  value       = local.founder
}

output "endpoints" {
  description = "The gRPC addresses of the coordinators."
  value       = formatlist("%s:7100", local.coordinators)
}

output "ingress" {
  description = "The TCP connections that machines accept."
  value       = { for name, rule in local.ingress : name => rule if length(rule.sources) > 0 }
}

output "egress" {
  description = "The TCP connections that machines may open. Ubuntu's packages, which are signed, come by plain HTTP."
  value = {
    private = { from = 1, to = 65535, destinations = local.networks }
    http    = { from = 80, to = 80, destinations = tolist(["0.0.0.0/0"]) }
    https   = { from = 443, to = 443, destinations = tolist(["0.0.0.0/0"]) }
  }
}

output "cloud_init" {
  description = "The user data of each machine."
  value = { for name, files in local.files : name => "#cloud-config\n${yamlencode({
    ssh_authorized_keys = [trimspace(var.ssh_public_key)]
    write_files = [
      for path, content in files : { path = path, content = content, permissions = startswith(content, "#!") ? "0755" : "0644" }
    ]
  })}" }
}
