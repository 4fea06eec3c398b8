//! Matches the GPUs of a recipe against a product name.

/// The products of each generation that share its kernels. Blackwell's workstation cards have other ones, and are left out.
const GENERATIONS: [(&str, &[&str]); 6] = [
    ("ampere", &["A100", "A800", "A10", "A10G", "A30", "A40"]),
    ("ada", &["L4", "L20", "L40", "L40S"]),
    ("hopper", &["H100", "H200", "H800", "H20", "GH200"]),
    ("blackwell", &["B100", "B200", "B300", "GB200", "GB300"]),
    ("cdna3", &["MI300A", "MI300X", "MI308X", "MI325X"]),
    ("cdna4", &["MI350X", "MI355X"]),
];

/// Returns whether a product, as its driver names it, is of a generation or has a word in its name.
pub fn is_gpu(product: &str, wanted: &str) -> bool {
    let has_word = |word: &str| product.split([' ', '-']).any(|own| own.eq_ignore_ascii_case(word));
    match GENERATIONS.iter().find(|(generation, _)| generation.eq_ignore_ascii_case(wanted)) {
        Some((_, products)) => products.iter().any(|word| has_word(word)),
        None => has_word(wanted),
    }
}

/// Returns the names of the generations.
pub(crate) fn generations() -> [&'static str; GENERATIONS.len()] {
    GENERATIONS.map(|(generation, _)| generation)
}

/// Returns whether a word names a generation, or one of their products.
pub(crate) fn is_known_gpu(wanted: &str) -> bool {
    GENERATIONS.iter().flat_map(|(_, products)| *products).any(|product| is_gpu(product, wanted))
}
