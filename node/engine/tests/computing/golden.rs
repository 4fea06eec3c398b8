//! Golden test of the arithmetic, bit for bit. If this test must change, increase `ARITHMETIC_REVISION`.

use helixflow_base::LayerRange;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::{ARITHMETIC_REVISION, CpuOptions, NUMERICS_CLASS};
use helixflow_engine::gguf::TensorType;

use crate::run::{bits, in_chunks, load, options, tokens};
use crate::synthetic::SyntheticModel;

/// The hash of the logits of 300 positions in revision 3, for each type of weights.
const GOLDEN: [(TensorType, u64); 14] = [
    (TensorType::F32, 0x60d0_efa9_bf3d_08a1),
    (TensorType::F16, 0xff5a_8d12_1705_6662),
    (TensorType::Q4_0, 0xa146_bcbe_4e63_b347),
    (TensorType::Q4_1, 0x2c1c_bd02_94b5_c2b6),
    (TensorType::Q5_0, 0x61ee_5167_1dc9_82ab),
    (TensorType::Q5_1, 0xed52_d945_acb8_3784),
    (TensorType::Q8_0, 0xed6e_213f_83cb_6c67),
    (TensorType::Q4K, 0x26b4_5485_d8d3_e82c),
    (TensorType::Q5K, 0xde59_df10_cde3_26c4),
    (TensorType::Q6K, 0x7f61_a8be_7c7e_1378),
    (TensorType::Q2K, 0xfec7_fee8_b524_2888),
    (TensorType::Q3K, 0x9d7f_27e7_1b8d_0be6),
    (TensorType::Iq4Nl, 0x27be_5580_242d_f38b),
    (TensorType::Iq4Xs, 0x1d85_bad3_46b0_b231),
];

/// FNV-1a over the bytes of each word.
pub(crate) fn hash(words: &[u32]) -> u64 {
    let bytes = words.iter().flat_map(|word| word.to_le_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[test]
fn the_results_have_the_golden_bits_of_this_revision() {
    assert_eq!((ARITHMETIC_REVISION, NUMERICS_CLASS), (3, "cpu-3"));

    for kernels in KernelSet::available() {
        let found = GOLDEN.map(|(kind, _)| {
            let model_spec = SyntheticModel {
                // More than one chain of columns and of positions.
                intermediate_size: 1280,
                window: Some(270),
                linear_scaling: Some(1.5),
                frequency_factors: true,
                ..SyntheticModel::of(kind)
            };

            let file = model_spec.file();
            let options = CpuOptions { kernels, threads: 2, ..options() };
            let range = LayerRange { first: 0, end: model_spec.num_hidden_layers as u32 };
            let logits = in_chunks(&mut [load(&file, range, &options)], &tokens(300), 100);
            assert!(logits.iter().all(|logit| logit.is_finite()));

            (kind, hash(&bits(&logits)))
        });
        assert_eq!(found, GOLDEN, "{kernels} gives other bits: {found:#018x?}");
    }
}

#[test]
fn so_do_those_of_experts() {
    let file = SyntheticModel::with_experts(TensorType::Q8_0).file();
    let layers = LayerRange { first: 0, end: 3 };
    let found = hash(&bits(&in_chunks(&mut [load(&file, layers, &options())], &tokens(100), 100)));
    assert_eq!(found, 0x9b25_8655_4d26_c894, "{found:#018x}");
}
