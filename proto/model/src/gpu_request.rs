//! The GPUs that a model requests for each replica.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{NodeInventory, Permille};

const WHOLE: u32 = Permille::WHOLE.0 as u32;

/// A number of whole GPUs, or a share of one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GpuRequest(u32);

/// A value that is neither a number of GPUs nor a share of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use a whole number from 1 to 64, or a share of one GPU from 0.001 to 0.999")]
pub struct InvalidGpuRequest;

impl GpuRequest {
    /// Creates a request from thousandths of a GPU.
    pub fn from_thousandths(thousandths: u32) -> Result<Self, InvalidGpuRequest> {
        let is_whole =
            thousandths.is_multiple_of(WHOLE) && (thousandths / WHOLE) as usize <= NodeInventory::MAX_GPUS;
        (thousandths > 0 && (thousandths < WHOLE || is_whole))
            .then_some(Self(thousandths))
            .ok_or(InvalidGpuRequest)
    }

    /// Returns the request in thousandths of a GPU.
    pub const fn thousandths(self) -> u32 {
        self.0
    }

    /// Returns the number of GPUs; 1 for a share.
    pub const fn count(self) -> u32 {
        self.0.div_ceil(WHOLE)
    }

    /// Returns the share of each GPU.
    pub fn share(self) -> Permille {
        Permille::clamped(self.0)
    }
}

impl FromStr for GpuRequest {
    type Err = InvalidGpuRequest;

    fn from_str(text: &str) -> Result<Self, InvalidGpuRequest> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        // Further digits are cut off, so that three replicas of 0.3333 fit on one GPU.
        let digits = format!("0{whole}{fraction:0<3.3}");
        if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
            return Err(InvalidGpuRequest);
        }

        Self::from_thousandths(digits.parse().map_err(|_| InvalidGpuRequest)?)
    }
}

impl fmt::Display for GpuRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", f64::from(self.0) / f64::from(WHOLE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_and_shares_of_one_gpu_are_accepted() {
        let read = |text: &str| {
            text.parse::<GpuRequest>().map(|gpus| (gpus.count(), gpus.share().0, gpus.to_string()))
        };

        for (text, count, share, shown) in
            [("4", 4, 1000, "4"), ("1.0", 1, 1000, "1"), (".25", 1, 250, "0.25"), ("0.3333", 1, 333, "0.333")]
        {
            assert_eq!(read(text), Ok((count, share, shown.to_owned())));
        }

        for text in ["", ".", "0", "0.0001", "1.5", "65", "-1", "+1", "1e1", "0.5.5", "½", "99999999999"] {
            assert_eq!(read(text), Err(InvalidGpuRequest), "{text}");
        }
    }
}
