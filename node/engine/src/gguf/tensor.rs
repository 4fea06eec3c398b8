//! Tensor types and the directory entry of a tensor.

use std::fmt;
use std::ops::Range;

/// The type of a tensor's elements: ggml's numbers, and the layouts of its `block_*` structures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TensorType {
    /// 32-bit floats.
    F32 = 0,
    /// 16-bit floats.
    F16 = 1,
    /// Blocks of 32: a scale, 4-bit values less 8.
    Q4_0 = 2,
    /// Blocks of 32: a scale and a minimum, 4-bit values.
    Q4_1 = 3,
    /// Blocks of 32: a scale, 5-bit values less 16.
    Q5_0 = 6,
    /// Blocks of 32: a scale and a minimum, 5-bit values.
    Q5_1 = 7,
    /// Blocks of 32: a scale, signed bytes.
    Q8_0 = 8,
    /// Blocks of 256: sixteen 4-bit scales and minimums, 2-bit values.
    Q2K = 10,
    /// Blocks of 256: sixteen 6-bit scales less 32, 3-bit values less 4.
    Q3K = 11,
    /// Blocks of 256: eight 6-bit scales and minimums, 4-bit values.
    Q4K = 12,
    /// Blocks of 256: eight 6-bit scales and minimums, 5-bit values.
    Q5K = 13,
    /// Blocks of 256: sixteen 8-bit scales, 6-bit values less 32.
    Q6K = 14,
    /// Blocks of 32: a scale, 4-bit indices of non-linear levels.
    Iq4Nl = 20,
    /// Blocks of 256: eight 6-bit scales less 32, 4-bit indices of the same levels.
    Iq4Xs = 23,
}

/// ggml's numbers and names of types that are not supported.
const REFUSED: [(u32, &str); 20] = [
    (9, "Q8_1"),
    (15, "Q8_K"),
    (16, "IQ2_XXS"),
    (17, "IQ2_XS"),
    (18, "IQ3_XXS"),
    (19, "IQ1_S"),
    (21, "IQ3_S"),
    (22, "IQ2_S"),
    (24, "I8"),
    (25, "I16"),
    (26, "I32"),
    (27, "I64"),
    (28, "F64"),
    (29, "IQ1_M"),
    (30, "BF16"),
    (34, "TQ1_0"),
    (35, "TQ2_0"),
    (39, "MXFP4"),
    (40, "NVFP4"),
    (41, "Q1_0"),
];

impl TensorType {
    /// All supported types.
    pub const ALL: [Self; 14] = [
        Self::F32,
        Self::F16,
        Self::Q4_0,
        Self::Q4_1,
        Self::Q5_0,
        Self::Q5_1,
        Self::Q8_0,
        Self::Q2K,
        Self::Q3K,
        Self::Q4K,
        Self::Q5K,
        Self::Q6K,
        Self::Iq4Nl,
        Self::Iq4Xs,
    ];

    /// Converts ggml's number to a type. The error is the name of the unsupported type.
    pub(super) fn from_id(id: u32) -> Result<Self, String> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == id).ok_or_else(|| {
            match REFUSED.iter().find(|(refused, _)| *refused == id) {
                Some((_, name)) => (*name).to_owned(),
                None => format!("type {id}"),
            }
        })
    }

    /// Returns the number of elements per block. Rows consist of whole blocks.
    pub fn block_elements(self) -> usize {
        match self {
            Self::F32 | Self::F16 => 1,
            Self::Q4_0 | Self::Q4_1 | Self::Q5_0 | Self::Q5_1 | Self::Q8_0 | Self::Iq4Nl => 32,
            Self::Q2K | Self::Q3K | Self::Q4K | Self::Q5K | Self::Q6K | Self::Iq4Xs => 256,
        }
    }

    /// Returns the size of a block in bytes.
    pub fn block_bytes(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::F16 => 2,
            Self::Q4_0 | Self::Iq4Nl => 18,
            Self::Q4_1 => 20,
            Self::Q5_0 => 22,
            Self::Q5_1 => 24,
            Self::Q8_0 => 34,
            Self::Q2K => 84,
            Self::Q3K => 110,
            Self::Q4K => 144,
            Self::Q5K => 176,
            Self::Q6K => 210,
            Self::Iq4Xs => 136,
        }
    }

    /// Returns the size of a row in bytes, or `None` if `columns` is not a multiple of the block size.
    pub fn row_bytes(self, columns: usize) -> Option<usize> {
        let whole = columns.is_multiple_of(self.block_elements());
        whole
            .then(|| columns / self.block_elements())
            .and_then(|blocks| blocks.checked_mul(self.block_bytes()))
    }

    /// Returns the offsets of the 16-bit floats (scales, minimums, or the weight itself) in a block.
    pub fn half_offsets(self) -> &'static [usize] {
        match self {
            Self::F32 => &[],
            Self::F16 | Self::Q4_0 | Self::Q5_0 | Self::Q8_0 | Self::Iq4Nl | Self::Iq4Xs => &[0],
            Self::Q4_1 | Self::Q5_1 | Self::Q4K | Self::Q5K => &[0, 2],
            Self::Q2K => &[80, 82],
            Self::Q3K => &[108],
            Self::Q6K => &[208],
        }
    }

    /// Returns whether all floats in `bytes`, weights or scales, are finite.
    pub fn all_finite(self, bytes: &[u8]) -> bool {
        if self == Self::F32 {
            return bytes.as_chunks::<4>().0.iter().all(|raw| f32::from_le_bytes(*raw).is_finite());
        }

        // A 16-bit float is infinite or NaN when its five exponent bits are all ones.
        let finite = |block: &[u8], offset: usize| block[offset + 1] & 0x7c != 0x7c;
        let blocks = bytes.chunks_exact(self.block_bytes());
        self.half_offsets().iter().all(|&offset| blocks.clone().all(|block| finite(block, offset)))
    }
}

impl fmt::Display for TensorType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::F32 => "F32",
            Self::F16 => "F16",
            Self::Q4_0 => "Q4_0",
            Self::Q4_1 => "Q4_1",
            Self::Q5_0 => "Q5_0",
            Self::Q5_1 => "Q5_1",
            Self::Q8_0 => "Q8_0",
            Self::Q2K => "Q2_K",
            Self::Q3K => "Q3_K",
            Self::Q4K => "Q4_K",
            Self::Q5K => "Q5_K",
            Self::Q6K => "Q6_K",
            Self::Iq4Nl => "IQ4_NL",
            Self::Iq4Xs => "IQ4_XS",
        })
    }
}

/// The validated directory entry of a tensor of any type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorEntry {
    /// ggml's number of the type.
    pub type_id: u32,
    /// Elements along each dimension, the fastest first: `[columns, rows]` for a matrix.
    pub dimensions: Vec<usize>,
    /// The range of its bytes in the file. For a type that is not supported, it ends where the next tensor begins.
    pub range: Range<usize>,
}

/// A tensor of a supported type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorInfo {
    /// The type of the elements.
    pub kind: TensorType,
    /// Elements along each dimension, the fastest first: `[columns, rows]` for a matrix.
    pub dimensions: Vec<usize>,
    /// The range of its bytes in the file.
    pub range: Range<usize>,
}

impl TensorInfo {
    /// Returns the number of rows over all further dimensions.
    pub fn rows(&self) -> usize {
        self.dimensions.iter().skip(1).product()
    }
}
