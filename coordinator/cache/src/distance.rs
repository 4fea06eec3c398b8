//! Normalization, scalar quantization and dot products of embeddings.
//!
//! The loops work on chunks of a fixed size, which the compiler turns into SIMD instructions without `unsafe`.

/// Independent sums, because the compiler may not reorder floating-point additions.
const FLOAT_LANES: usize = 16;
/// With this size the compiler multiplies and adds eight 16-bit values per SSE2 instruction. With 16 or 64 a scan takes twice as long.
const BYTE_LANES: usize = 32;

/// Returns the embedding with unit length. A zero vector stays zero.
pub(crate) fn normalize(embedding: &[f32]) -> Vec<f32> {
    let values: Vec<f32> = scale_to_one(embedding).collect();
    let length = dot(&values, &values).sqrt().max(f32::MIN_POSITIVE);
    values.iter().map(|value| value / length).collect()
}

/// Returns the embedding as 8-bit values, and the factor that gives those unit length.
pub(crate) fn quantize(embedding: &[f32]) -> (Vec<i8>, f32) {
    let values: Vec<i8> = scale_to_one(embedding).map(|value| (value * 127.0).round() as i8).collect();
    let squares: f32 = values.iter().map(|value| f32::from(*value).powi(2)).sum();
    (values, squares.max(1.0).sqrt().recip())
}

/// Scales an embedding so that its largest magnitude is 1.
fn scale_to_one(embedding: &[f32]) -> impl Iterator<Item = f32> {
    let largest = embedding.iter().fold(f32::MIN_POSITIVE, |largest, value| largest.max(value.abs()));
    embedding.iter().map(move |value| value / largest)
}

pub(crate) fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<FLOAT_LANES>();
    let (b, b_rest) = b.as_chunks::<FLOAT_LANES>();
    let mut sums = [0.0; FLOAT_LANES];
    for (a, b) in a.iter().zip(b) {
        sums.iter_mut().zip(a.iter().zip(b)).for_each(|(sum, (a, b))| *sum += a * b);
    }

    sums.into_iter().chain(a_rest.iter().zip(b_rest).map(|(a, b)| a * b)).sum()
}

/// Multiplies a quantized embedding by a quantized query that was widened once for the whole scan.
///
/// The sum cannot overflow below 133,000 dimensions, and an overflow check would prevent vectorization.
#[inline(never)]
pub(crate) fn quantized_dot(stored: &[i8], query: &[i16]) -> i32 {
    let dot = |a: &[i8], b: &[i16]| {
        a.iter().zip(b).fold(0_i32, |sum, (a, b)| sum.wrapping_add(i32::from(*a).wrapping_mul(i32::from(*b))))
    };
    let (a, a_rest) = stored.as_chunks::<BYTE_LANES>();
    let (b, b_rest) = query.as_chunks::<BYTE_LANES>();
    a.iter().zip(b).fold(dot(a_rest, b_rest), |sum, (a, b)| sum.wrapping_add(dot(a, b)))
}
