//! The GPU products that can be simulated, with the sources of their figures.
//!
//! Facts: clocks, power limits and temperatures of the vendors' tools (`nvidia-smi -q`, `amd-smi static`) and data
//! sheets, as named for each product. Estimates, because no vendor publishes them: thermal resistances and capacities,
//! the division of power into switching, leakage, memory and the rest, the voltage curve and the fan curve. They are
//! chosen to match what is known of the product: its idle power, the clock of a dense matrix product at the power
//! limit, and a die between 65 and 80 °C at the power limit with air of 25 °C.
//!
//! A die follows its power with a time constant of about 0.2 s. In the traces of vLLM in grantwilkins/powertrace-sim, an A100 cools by
//! 6 K within 250 ms after its load ends, and an H100 jumps by up to 8 K in that time.

use helixflow_base::DeviceKind;

use crate::parameters::{Clocks, Cooling, HeatPath, Parameters, Power, TemperatureLimits, ThermalMass};

/// All products.
pub const PRODUCTS: [Parameters; 4] = [H100_SXM, A100_SXM, L4, MI300X];

impl Parameters {
    /// Returns the product with this name (`h100`, `a100`, `l4`, `mi300x`), in upper or lower case.
    pub fn by_name(name: &str) -> Option<Self> {
        PRODUCTS.into_iter().find(|product| product.key.eq_ignore_ascii_case(name))
    }
}

/// The fans of an air-cooled GPU server. An estimate.
const SERVER_FANS: Cooling = Cooling { min: 0.3, low: 50.0, high: 80.0, passive: 0.2 };

/// NVIDIA H100 SXM5, 80 GB of HBM3.
///
/// Facts: 200 to 700 W, 1980 MHz (`nvidia-smi -q`; the data sheet also has the 700 W). The tool reports temperature
/// limits as margins: 57 at 30 °C gives an operating limit of 87 °C, with the slowdown 2 and the shutdown 8 degrees
/// above. Memory 95 °C (the tool's maximum operating temperature of HBM). Idle at about 70 W without a program, about
/// 100 W with one.
pub const H100_SXM: Parameters = Parameters {
    key: "h100",
    name: "NVIDIA H100 80GB HBM3",
    vendor: DeviceKind::Nvidia,
    clocks: Clocks { min: 210.0, max: 1980.0, step: 15.0, idle: 345.0, memory: 2619.0 },
    power: Power {
        min: 200.0,
        max: 700.0,
        other: 30.0,
        memory_idle: 15.0,
        memory_busy: 75.0,
        core: 650.0,
        leakage: 58.0,
        voltage_floor: 0.6,
    },
    thermal: HeatPath {
        die: ThermalMass { capacity: 6.0, resistance: 0.030 },
        memory: ThermalMass { capacity: 40.0, resistance: 0.25 },
        sink: ThermalMass { capacity: 900.0, resistance: 0.036 },
    },
    cooling: SERVER_FANS,
    limits: TemperatureLimits {
        operating: 87.0,
        slowdown: 89.0,
        shutdown: 95.0,
        memory: 95.0,
        memory_shutdown: 110.0,
    },
    has_memory_temperature: true,
    has_margin: true,
};

/// NVIDIA A100 SXM4, 80 GB of HBM2e.
///
/// Facts: 100 to 400 W, 1410 MHz, 85, 89 and 92 °C, memory 95 °C (`nvidia-smi -q`; the data sheet also has the 400 W).
/// It reports no margin. Idle at about 55 W.
pub const A100_SXM: Parameters = Parameters {
    key: "a100",
    name: "NVIDIA A100-SXM4-80GB",
    vendor: DeviceKind::Nvidia,
    clocks: Clocks { min: 210.0, max: 1410.0, step: 15.0, idle: 210.0, memory: 1593.0 },
    power: Power {
        min: 100.0,
        max: 400.0,
        other: 25.0,
        memory_idle: 14.0,
        memory_busy: 48.0,
        core: 335.0,
        leakage: 34.0,
        voltage_floor: 0.6,
    },
    thermal: HeatPath {
        die: ThermalMass { capacity: 5.0, resistance: 0.045 },
        memory: ThermalMass { capacity: 35.0, resistance: 0.32 },
        sink: ThermalMass { capacity: 700.0, resistance: 0.055 },
    },
    cooling: SERVER_FANS,
    limits: TemperatureLimits {
        operating: 85.0,
        slowdown: 89.0,
        shutdown: 92.0,
        memory: 95.0,
        memory_shutdown: 110.0,
    },
    has_memory_temperature: true,
    has_margin: false,
};

/// NVIDIA L4, 24 GB of GDDR6, one slot, no fan of its own.
///
/// Facts: 72 W, 2040 MHz (data sheet), at least 40 W, no memory temperature, the slowdown 2 and the shutdown 5 degrees
/// above the operating limit, as for its generation (`nvidia-smi -q`). Estimates: the operating limit of 85 °C and the
/// memory's limits. The narrow heat sink leaves the die warm: servers show 70 to 80 °C at the power limit.
pub const L4: Parameters = Parameters {
    key: "l4",
    name: "NVIDIA L4",
    vendor: DeviceKind::Nvidia,
    clocks: Clocks { min: 210.0, max: 2040.0, step: 15.0, idle: 210.0, memory: 6251.0 },
    power: Power {
        min: 40.0,
        max: 72.0,
        other: 9.0,
        memory_idle: 2.5,
        memory_busy: 10.0,
        core: 95.0,
        leakage: 7.0,
        voltage_floor: 0.55,
    },
    thermal: HeatPath {
        die: ThermalMass { capacity: 1.0, resistance: 0.20 },
        memory: ThermalMass { capacity: 20.0, resistance: 0.9 },
        sink: ThermalMass { capacity: 130.0, resistance: 0.43 },
    },
    cooling: SERVER_FANS,
    limits: TemperatureLimits {
        operating: 85.0,
        slowdown: 87.0,
        shutdown: 90.0,
        memory: 100.0,
        memory_shutdown: 115.0,
    },
    has_memory_temperature: false,
    has_margin: true,
};

/// AMD Instinct MI300X, 192 GB of HBM3. The die's temperature is that of its hottest spot.
///
/// Facts: 750 W, 2100 MHz (data sheet), at least 132 MHz (clock levels of `amd-smi`), hottest spot 100 °C and 110 °C
/// (slowdown and shutdown of `amd-smi static`), memory 95 °C and 105 °C, idle at about 140 W. What AMD calls slowdown
/// is the operating limit here. Estimates: that the hardware halves the clock at 105 °C, and the lowest power limit.
pub const MI300X: Parameters = Parameters {
    key: "mi300x",
    name: "AMD Instinct MI300X",
    vendor: DeviceKind::Amd,
    clocks: Clocks { min: 132.0, max: 2100.0, step: 12.0, idle: 132.0, memory: 1300.0 },
    power: Power {
        min: 200.0,
        max: 750.0,
        other: 75.0,
        memory_idle: 35.0,
        memory_busy: 100.0,
        core: 620.0,
        leakage: 75.0,
        voltage_floor: 0.6,
    },
    thermal: HeatPath {
        die: ThermalMass { capacity: 5.0, resistance: 0.040 },
        memory: ThermalMass { capacity: 70.0, resistance: 0.20 },
        sink: ThermalMass { capacity: 1000.0, resistance: 0.034 },
    },
    cooling: Cooling { high: 85.0, ..SERVER_FANS },
    limits: TemperatureLimits {
        operating: 100.0,
        slowdown: 105.0,
        shutdown: 110.0,
        memory: 95.0,
        memory_shutdown: 105.0,
    },
    has_memory_temperature: true,
    has_margin: false,
};
