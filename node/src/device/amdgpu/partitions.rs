//! The compute partitions of a card, which the kernel's compute driver lists below `class/kfd/kfd/topology`.
//!
//! Each partition is a topology node with the memory that it may use; a card without partitions is one node. Only AMD's
//! own driver reports the used memory of each. With the kernel's driver it is estimated: the used memory of the card,
//! divided in proportion to the partitions' sizes.
//!
//! A node refers to its card by `domain` and `location_id`, in which bits 8 to 15 are the PCI bus and bits 3 to 7 the
//! device. The partition's number is in bits 0 to 2 or, in later kernels, in bits 28 to 31.

use std::path::{Path, PathBuf};

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::{Bytes, DeviceId, DeviceReading, GpuId, Partition};

use super::sysfs;

/// The compute driver's topology, below the root of sysfs.
const TOPOLOGY: &str = "class/kfd/kfd/topology";

/// The compute partitions of one card.
pub(super) struct Partitions {
    topology: PathBuf,
    /// `None` if the card has no PCI address.
    address: Option<PciAddress>,
    scan: Option<Scan>,
}

/// The card's nodes in one generation of the topology.
struct Scan {
    generation: String,
    nodes: Vec<PathBuf>,
    /// Whether the previous scan had the same generation. The kernel increments the generation before it adds the
    /// nodes.
    is_complete: bool,
}

impl Partitions {
    /// Returns the partitions of the card with this device folder.
    pub(super) fn new(device: &Path, root: &Path) -> Self {
        let folder = device.canonicalize().ok();
        let name = folder.as_deref().and_then(Path::file_name).and_then(|name| name.to_str());
        Self { topology: root.join(TOPOLOGY), address: name.and_then(PciAddress::parse), scan: None }
    }

    /// Reads the memory of each partition; `None` if the GPU has no partitions. `card` is the memory of the whole
    /// card.
    pub(super) fn read(&mut self, gpu: &GpuId, card: Option<&DeviceReading>) -> Option<Vec<DeviceReading>> {
        let nodes = self.nodes().filter(|nodes| nodes.len() > 1)?;
        let nodes = nodes.iter().enumerate();
        Some(nodes.filter_map(|(number, node)| read_partition(node, number, gpu, card)).collect())
    }

    /// Returns the card's nodes. The topology is scanned only after its generation has changed.
    fn nodes(&mut self) -> Option<&[PathBuf]> {
        let address = self.address.as_ref()?;
        let generation = sysfs::read_text(&self.topology.join("generation_id")).ok()?;
        let previous = self.scan.take().filter(|scan| scan.generation == generation);
        self.scan = match previous {
            Some(scan) if scan.is_complete => Some(scan),
            previous => {
                let mut nodes = RealDisk.list(&self.topology.join("nodes")).ok()?;
                nodes
                    .sort_by_key(|node| node.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok()));
                nodes.retain(|node| PciAddress::of_node(node).as_ref() == Some(address));
                Some(Scan { generation, nodes, is_complete: previous.is_some() })
            }
        };

        self.scan.as_ref().map(|scan| scan.nodes.as_slice())
    }
}

/// The PCI address of a card.
#[derive(Debug, PartialEq, Eq)]
struct PciAddress {
    domain: u64,
    /// The bus in the upper bits, the device in the lower five.
    bus_and_device: u64,
}

impl PciAddress {
    /// Parses an address like `0000:83:00.0`.
    fn parse(address: &str) -> Option<Self> {
        let (slot, _function) = address.rsplit_once('.')?;
        let mut numbers = slot.split(':').map(|number| u64::from_str_radix(number, 16).ok());
        let domain = numbers.next()??;
        let bus = numbers.next()??;
        let device = numbers.next()??;
        Some(Self { domain, bus_and_device: bus << 5 | device })
    }

    fn of_node(node: &Path) -> Option<Self> {
        let properties = sysfs::read_text(&node.join("properties")).ok()?;
        let location = property(&properties, "location_id")?;
        Some(Self { domain: property(&properties, "domain")?, bus_and_device: location >> 3 & 0x1fff })
    }
}

fn read_partition(
    node: &Path,
    number: usize,
    gpu: &GpuId,
    card: Option<&DeviceReading>,
) -> Option<DeviceReading> {
    let bank = node.join("mem_banks/0");
    let total = property(&sysfs::read_text(&bank.join("properties")).ok()?, "size_in_bytes")?;
    let reported = sysfs::read_text(&bank.join("used_memory")).ok().and_then(|used| used.parse().ok());
    let used = reported.or_else(|| estimate_used(total, card?))?;
    Some(DeviceReading {
        device: DeviceId::new(format!("{gpu}-{number}")).ok()?,
        partition: Partition::Amd,
        memory_total: Bytes(total),
        memory_used: Bytes(used),
    })
}

/// Estimates the used memory of a partition of `total` bytes.
fn estimate_used(total: u64, card: &DeviceReading) -> Option<u64> {
    let used = u128::from(card.memory_used.0) * u128::from(total);
    u64::try_from(used.checked_div(u128::from(card.memory_total.0))?).ok()
}

/// Returns one of a node's properties, which are lines of a name and a number.
fn property(properties: &str, name: &str) -> Option<u64> {
    let mut lines = properties.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.trim().parse().ok()
}
