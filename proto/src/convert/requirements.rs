//! Requirements of models, and traits of GPUs.

use std::collections::BTreeSet;

use helixflow_model::{DeviceFeature, DeviceKind, GpuTraits, Requirements};

use super::InvalidMessage;
use crate::v1;

impl From<GpuTraits> for v1::BoardTraits {
    fn from(GpuTraits { kind, features }: GpuTraits) -> Self {
        Self { kind: v1::DeviceKind::from(kind).into(), features: names(features) }
    }
}

impl TryFrom<v1::BoardTraits> for GpuTraits {
    type Error = InvalidMessage;

    fn try_from(wire: v1::BoardTraits) -> Result<Self, InvalidMessage> {
        Ok(Self { kind: DeviceKind::try_from(wire.kind())?, features: features(wire.features)? })
    }
}

impl From<Requirements> for v1::Requirements {
    fn from(Requirements { vendors, features }: Requirements) -> Self {
        let vendors = vendors.into_iter().map(|kind| v1::DeviceKind::from(kind).into()).collect();
        Self { vendors, features: names(features) }
    }
}

impl TryFrom<v1::Requirements> for Requirements {
    type Error = InvalidMessage;

    fn try_from(wire: v1::Requirements) -> Result<Self, InvalidMessage> {
        let vendors = wire.vendors().map(DeviceKind::try_from).collect::<Result<_, _>>()?;
        Ok(Self { vendors, features: features(wire.features)? })
    }
}

fn names(features: BTreeSet<DeviceFeature>) -> Vec<String> {
    features.into_iter().map(Into::into).collect()
}

fn features(names: Vec<String>) -> Result<BTreeSet<DeviceFeature>, InvalidMessage> {
    let feature = |name| DeviceFeature::new(name).map_err(|error| InvalidMessage::new("features", error));
    names.into_iter().map(feature).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traits_are_converted_both_ways_and_an_invalid_name_is_refused() {
        let features = [DeviceFeature::new("bf16").expect("a valid name")].into();
        let traits = GpuTraits { kind: DeviceKind::Simulated, features };
        let mut wire = v1::BoardTraits::from(traits.clone());
        assert_eq!(GpuTraits::try_from(wire.clone()), Ok(traits));
        wire.features.push("no name".to_owned());
        assert_eq!(GpuTraits::try_from(wire).map_err(|e| e.field), Err("features"));
    }
}
