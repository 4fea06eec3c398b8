//! The section `[simulated]` of the node's configuration: the GPUs that stand in for GPUs.

use helixflow_physics::{H100_SXM, PRODUCTS, Parameters};
use serde::{Deserialize, Serialize};

/// The accepted air temperatures in degrees Celsius.
pub(super) const INLET_RANGE: std::ops::RangeInclusive<f64> = -20.0..=100.0;
/// The most GPUs of one node: as many as a machine has.
const MAX_GPUS: u16 = 16;

/// The simulated GPUs of a node without GPUs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SimulatedConfig {
    /// The product: `h100`, `a100`, `l4` or `mi300x`.
    pub product: String,
    /// The temperature of the air at the inlet, in degrees Celsius.
    pub inlet: f64,
    /// The seed of the differences between GPUs of one product, and of their sensors' noise.
    pub seed: u64,
    /// The number of GPUs.
    #[serde(rename = "boards", alias = "gpus")]
    pub gpus: u16,
}

impl Default for SimulatedConfig {
    /// Returns one H100 in air so cool that it never throttles.
    fn default() -> Self {
        Self { product: H100_SXM.key.to_owned(), inlet: 25.0, seed: 0, gpus: 1 }
    }
}

impl SimulatedConfig {
    /// Checks the values; returns the key of the first invalid one, and what is wrong with it.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        if Parameters::by_name(&self.product).is_none() {
            let known = PRODUCTS.map(|product| product.key).join(", ");
            return Err((
                "simulated.product",
                format!("unknown product {:?}: use one of {known}", self.product),
            ));
        }

        if !INLET_RANGE.contains(&self.inlet) {
            let min = INLET_RANGE.start();
            let max = INLET_RANGE.end();
            return Err(("simulated.inlet", format!("{} °C is not in the range {min} to {max}", self.inlet)));
        }

        if !(1..=MAX_GPUS).contains(&self.gpus) {
            return Err(("simulated.boards", format!("{} is not in the range 1 to {MAX_GPUS}", self.gpus)));
        }

        Ok(())
    }

    /// Returns the product. [`Self::check`] has refused unknown names.
    pub(super) fn product(&self) -> Parameters {
        Parameters::by_name(&self.product).unwrap_or(H100_SXM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_gpus_has_both_names() {
        for text in ["gpus = 8", "boards = 8"] {
            assert_eq!(toml::from_str::<SimulatedConfig>(text).unwrap().gpus, 8);
        }
    }
}
