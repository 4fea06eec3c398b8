//! The hardware that a benchmark ran on. The host's name is left out.

use procfs::{CpuInfo, Current, LoadAverage, Meminfo};
use serde::Serialize;

const BYTES_PER_GIB: f64 = (1 << 30) as f64;

/// The machine of a benchmark. Unknown values are empty or 0.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Machine {
    /// The CPU's model.
    pub cpu: String,
    /// Cores available to this program.
    pub cores: usize,
    /// Memory size.
    pub memory_gib: f64,
    /// The kernel's release.
    pub kernel: String,
    /// The one-minute load average before the run.
    pub load_before: f64,
}

impl Machine {
    /// Describes this machine.
    #[must_use]
    pub fn here() -> Self {
        let cpu = CpuInfo::current().ok().and_then(|info| Some(info.model_name(0)?.to_owned()));
        let memory_bytes = Meminfo::current().map_or(0, |memory| memory.mem_total);

        Self {
            cpu: cpu.unwrap_or_else(|| std::env::consts::ARCH.to_owned()),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_gib: (memory_bytes as f64 / BYTES_PER_GIB * 10.0).round() / 10.0,
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            load_before: LoadAverage::current()
                .map_or(0.0, |load| (f64::from(load.one) * 100.0).round() / 100.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_machine_is_described() {
        let machine = Machine::here();
        assert!(machine.cores > 0 && machine.memory_gib > 0.0 && !machine.kernel.is_empty());
    }
}
