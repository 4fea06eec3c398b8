# A HelixFlow cluster on Google Cloud: one network with a subnet in each region, and join tokens in Secret Manager.

terraform {
  required_version = ">= 1.9"
  required_providers {
    google = { source = "hashicorp/google", version = "~> 7.33" }
  }
}

provider "google" {
  default_labels = { helixflow-cluster = local.cluster }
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
  secrets      = { for role, secret in google_secret_manager_secret.token : role => secret.id }
  identities   = { for role, account in google_service_account.machine : role => account.email }
}

locals {
  cluster       = module.fleet.cluster
  regions       = module.fleet.regions
  default_types = { coordinator = "n2-standard-2", node = "g2-standard-8" }
  roles         = toset(keys(local.default_types))
  tokens        = toset(concat(keys(module.fleet.accounts), ["operator"]))
  founder       = google_compute_instance.machine[module.fleet.founder]

  # Identity-Aware Proxy passes on SSH from these addresses, for those whom IAM permits it.
  ingress = merge(module.fleet.ingress, {
    for role in local.roles : "${role}-iap" => { role = role, port = 22, sources = ["35.235.240.0/20"] }
  })
}

resource "google_project_service" "api" {
  for_each = toset(["compute", "iam", "iap", "secretmanager"])
  service  = "${each.key}.googleapis.com"
  # Other environments may be in the same project.
  disable_on_destroy = false
}

# Networks

resource "google_compute_network" "cluster" {
  name                    = local.cluster
  auto_create_subnetworks = false
  routing_mode            = "GLOBAL"
  depends_on              = [google_project_service.api]
}

resource "google_compute_subnetwork" "region" {
  for_each                 = local.regions
  name                     = "${local.cluster}-${each.key}"
  region                   = each.key
  network                  = google_compute_network.cluster.id
  ip_cidr_range            = each.value.cidr
  private_ip_google_access = true
}

resource "google_compute_firewall" "ingress" {
  for_each                = local.ingress
  name                    = "${local.cluster}-in-${each.key}"
  network                 = google_compute_network.cluster.id
  source_ranges           = each.value.sources
  target_service_accounts = [for account, role in module.fleet.accounts : google_service_account.machine[account].email if role == each.value.role]

  allow {
    protocol = "tcp"
    ports    = [each.value.port]
  }
}

resource "google_compute_firewall" "egress" {
  for_each           = module.fleet.egress
  name               = "${local.cluster}-out-${each.key}"
  network            = google_compute_network.cluster.id
  direction          = "EGRESS"
  destination_ranges = each.value.destinations

  allow {
    protocol = "tcp"
    ports    = [join("-", distinct([each.value.from, each.value.to]))]
  }
}

resource "google_compute_firewall" "other_egress" {
  name               = "${local.cluster}-out-other"
  network            = google_compute_network.cluster.id
  direction          = "EGRESS"
  destination_ranges = ["0.0.0.0/0"]
  priority           = 65000

  deny {
    protocol = "all"
  }
}

# The way out

resource "google_compute_router" "region" {
  for_each = local.regions
  name     = "${local.cluster}-${each.key}"
  region   = each.key
  network  = google_compute_network.cluster.id
}

resource "google_compute_router_nat" "region" {
  for_each                           = local.regions
  name                               = "${local.cluster}-${each.key}"
  region                             = each.key
  router                             = google_compute_router.region[each.key].name
  nat_ip_allocate_option             = "AUTO_ONLY"
  source_subnetwork_ip_ranges_to_nat = "ALL_SUBNETWORKS_ALL_IP_RANGES"
}

# Join tokens: Terraform makes empty secrets, and coordinators fill them

resource "google_secret_manager_secret" "token" {
  for_each   = local.tokens
  secret_id  = "${local.cluster}-${each.key}"
  depends_on = [google_project_service.api]

  # A list of regions could not grow without replacing the secret.
  replication {
    auto {}
  }
}

resource "google_service_account" "machine" {
  for_each   = module.fleet.accounts
  account_id = "${local.cluster}-${substr(each.key, 0, 5)}"
  depends_on = [google_project_service.api]
}

resource "google_secret_manager_secret_iam_member" "read" {
  for_each  = module.fleet.accounts
  secret_id = google_secret_manager_secret.token[each.key].id
  role      = "roles/secretmanager.secretAccessor"
  member    = "serviceAccount:${google_service_account.machine[each.key].email}"
}

resource "google_secret_manager_secret_iam_member" "write" {
  for_each  = local.tokens
  secret_id = google_secret_manager_secret.token[each.key].id
  role      = "roles/secretmanager.secretVersionManager"
  member    = "serviceAccount:${google_service_account.machine["coordinator"].email}"
}

# Machines

resource "google_compute_instance" "machine" {
  for_each     = module.fleet.machines
  name         = "${local.cluster}-${each.key}"
  zone         = each.value.zone
  machine_type = coalesce(each.value.type, local.default_types[each.value.role])
  metadata     = { user-data = module.fleet.cloud_init[each.key], block-project-ssh-keys = "true" }

  boot_disk {
    initialize_params {
      image = "ubuntu-os-cloud/ubuntu-2404-lts-amd64"
      size  = each.value.disk_gb
      # The fourth generation and A3 Ultra have no Persistent Disks, and most older types cannot boot from a Hyperdisk.
      type = can(regex("^([a-z]4|a3-ultra)", each.value.type)) ? "hyperdisk-balanced" : "pd-balanced"
    }
  }
  network_interface {
    subnetwork = google_compute_subnetwork.region[each.value.region].id
    network_ip = each.value.address
    nic_type   = "GVNIC"
  }
  service_account {
    email  = google_service_account.machine[each.value.account].email
    scopes = ["cloud-platform"]
  }
  # A machine with GPUs cannot move while it runs.
  scheduling {
    on_host_maintenance = each.value.role == "node" ? "TERMINATE" : "MIGRATE"
  }

  depends_on = [
    google_compute_router_nat.region, google_compute_firewall.ingress, google_compute_firewall.egress,
    google_secret_manager_secret_iam_member.read, google_secret_manager_secret_iam_member.write,
  ]
  # These would stop or replace all coordinators at once. They reach a machine when it is replaced with -replace.
  # gcloud adds its keys for SSH to the metadata.
  lifecycle {
    ignore_changes = [boot_disk, machine_type, metadata, service_account]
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
    id = google_compute_instance.machine[name].id, role = machine.role, region = machine.region, zone = machine.zone, address = machine.address
  } }
}

output "networks" {
  description = "The id of each region's network, for connecting others to it."
  value       = { for name in keys(local.regions) : name => google_compute_network.cluster.id }
}

output "operator_token_command" {
  description = "Prints a token with which an operator joins."
  value       = "gcloud secrets versions access latest --project ${local.founder.project} --secret ${google_secret_manager_secret.token["operator"].secret_id}"
}

output "remote_command" {
  description = "Opens a shell on the first coordinator, without a connected network."
  value       = "gcloud compute ssh ${local.founder.name} --project ${local.founder.project} --zone ${local.founder.zone} --tunnel-through-iap"
}
