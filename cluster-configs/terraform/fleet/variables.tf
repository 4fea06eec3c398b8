# The variables of all three clouds: their variables.tf are links to this file.

variable "name" {
  description = "Begins the name of the cluster and of every resource; the workspace follows it."
  type        = string
  default     = "helixflow"
  nullable    = false

  # The ids of Google's service accounts have at most 30 characters.
  validation {
    condition     = can(regex("^[a-z][a-z0-9]{1,11}$", var.name))
    error_message = "Give a name of 2 to 12 lowercase letters and digits that begins with a letter."
  }
}

variable "regions" {
  description = "The cloud's regions with their machines. Addresses follow from the order, so add regions only at the end. The first one has the secret store."
  type = list(object({
    name             = string
    zones            = list(string)
    coordinators     = optional(number, 1)
    nodes            = optional(number, 1)
    coordinator_type = optional(string)
    node_type        = optional(string)
  }))
  nullable = false

  validation {
    condition     = length(var.regions) >= 3 && length(var.regions) <= 8
    error_message = "Name 3 to 8 regions: two do not survive the loss of the one with more coordinators."
  }
  validation {
    condition = length(distinct(var.regions[*].name)) == length(var.regions) && alltrue([
      for region in var.regions : can(regex("^[a-z][a-z0-9-]{1,23}$", region.name))
    ])
    error_message = "Name each region once, by its id, such as eu-central-1, europe-west4 or westeurope."
  }
  validation {
    condition = alltrue([for region in var.regions :
      length(region.zones) >= 1 && length(region.zones) <= 4 && length(distinct(region.zones)) == length(region.zones) &&
      alltrue([for zone in region.zones : can(regex("^[a-z0-9-]+$", zone))])
    ])
    error_message = "Give each region 1 to 4 different zones, such as eu-central-1a, europe-west4-a or 1."
  }
  validation {
    condition     = alltrue([for region in var.regions : contains([1, 2, 3], region.coordinators)])
    error_message = "Give each region 1, 2 or 3 coordinators."
  }
  validation {
    condition     = sum(concat([0], var.regions[*].coordinators)) % 2 == 1
    error_message = "An even number of coordinators survives no more losses than one fewer: add one, or remove one."
  }
  validation {
    condition     = alltrue([for region in var.regions : 2 * region.coordinators < sum(var.regions[*].coordinators)])
    error_message = "The loss of one region would leave no majority: give each region fewer than half of the coordinators."
  }
  validation {
    condition     = alltrue([for region in var.regions : contains(range(501), region.nodes)])
    error_message = "Give each region a whole number of nodes from 0 to 500."
  }
}

variable "package_url" {
  description = "Where machines download the package that `make deb` builds. It is no secret: the state and the user data contain it."
  type        = string
  nullable    = false

  validation {
    condition     = can(regex("^https://[A-Za-z0-9.-]+/[^'\\s]+$", var.package_url))
    error_message = "Give a URL such as https://example.com/helixflow.deb, without a port, a password, spaces or quotes."
  }
}

variable "package_sha256" {
  description = "The SHA-256 of that package. Machines install no other."
  type        = string
  nullable    = false

  validation {
    condition     = can(regex("^[0-9a-f]{64}$", var.package_sha256))
    error_message = "Give the 64 digits that `sha256sum target/helixflow.deb` prints."
  }
}

variable "ssh_public_key" {
  description = "The key of the user ubuntu on every machine."
  type        = string
  nullable    = false

  validation {
    condition     = can(regex("^ssh-(ed25519|rsa) [A-Za-z0-9+/=]+( .*)?$", trimspace(var.ssh_public_key)))
    error_message = "Give the line of a public key, Ed25519 or RSA, such as that in ~/.ssh/id_ed25519.pub."
  }
}

variable "network_cidr" {
  description = "The addresses of all regions together. Environments that are connected to the same network need different ones."
  type        = string
  default     = "10.64.0.0/16"
  nullable    = false

  validation {
    condition = can(cidrnetmask(var.network_cidr)) && can(
      regex("^(10\\.\\d+|172\\.(1[6-9]|2\\d|3[01])|192\\.168)\\.0\\.0/16$", var.network_cidr)
    )
    error_message = "Give a private IPv4 network of the size /16, such as 10.64.0.0/16."
  }
}

variable "client_cidrs" {
  description = "Connected networks that may call the coordinators by gRPC and HTTP."
  type        = list(string)
  default     = []
  nullable    = false

  validation {
    condition     = alltrue([for cidr in var.client_cidrs : can(cidrnetmask(cidr)) && try(cidrsubnet(cidr, 0, 0) == cidr, false) && !endswith(cidr, "/0")])
    error_message = "Give IPv4 networks such as 10.1.0.0/16, and not the whole internet."
  }
}

variable "operator_cidrs" {
  description = "Connected networks that may call the coordinators, and reach every machine by SSH."
  type        = list(string)
  default     = []
  nullable    = false

  validation {
    condition     = alltrue([for cidr in var.operator_cidrs : can(cidrnetmask(cidr)) && try(cidrsubnet(cidr, 0, 0) == cidr, false) && !endswith(cidr, "/0")])
    error_message = "Give IPv4 networks such as 10.2.0.0/24, and not the whole internet."
  }
}

variable "node_disk_gb" {
  description = "The size of a node's disk, which holds the model files."
  type        = number
  default     = 200
  nullable    = false

  validation {
    condition     = var.node_disk_gb >= 50 && var.node_disk_gb <= 2000 && floor(var.node_disk_gb) == var.node_disk_gb
    error_message = "Give a whole number of gigabytes from 50 to 2000."
  }
}

variable "driver_packages" {
  description = "Ubuntu's packages with the driver of the nodes' GPUs; none for nodes without GPUs."
  type        = list(string)
  default     = ["nvidia-headless-580-server-open", "nvidia-utils-580-server"]
  nullable    = false

  validation {
    condition     = alltrue([for package in var.driver_packages : can(regex("^[a-z0-9][a-z0-9.+-]+$", package))])
    error_message = "Give names of Ubuntu's packages, such as nvidia-utils-580-server."
  }
}

variable "vllm_version" {
  description = "The release of vLLM that nodes install from PyPI and use as their engine; none by default."
  type        = string
  default     = ""
  nullable    = false

  validation {
    condition     = can(regex("^([0-9]+[.][0-9a-z.]+)?$", var.vllm_version))
    error_message = "Give a release of vLLM, such as 0.35.0."
  }
}

variable "settings" {
  description = "Keys of coordinator.toml and node.toml, such as { node = { processor = \"gpu\" } }. A dot follows the name of a table; lists are strings of TOML."
  type        = map(map(string))
  default     = {}
  nullable    = false

  validation {
    condition     = length(setsubtract(keys(var.settings), ["coordinator", "node"])) == 0
    error_message = "Put each key under coordinator or node."
  }
  validation {
    condition = alltrue(flatten([for settings in var.settings : [
      for key, value in settings : can(regex("^[a-z][a-z0-9_.]*$", key)) && can(regex("^[^'\\n]+$", value))
    ]]))
    error_message = "Write keys like timings.node_lease_ms, and values on one line without single quotes."
  }
  validation {
    condition     = alltrue([for settings in var.settings : can(regex(":[1-9][0-9]*$", lookup(settings, "http.listen", ":1")))])
    error_message = "Give http.listen an address with a port, such as 0.0.0.0:7300."
  }
}
