//! The cosine distance of embeddings, as floats or quantized to bytes. The kernels of `hnsw-stable` call each vector instruction as
//! a function, which is several times slower than these loops.

use hnsw_stable::{Dense, Metric, Qi8, Qi8Ref};

/// Independent sums, so that the compiler can use vector instructions for floats.
const LANES: usize = 16;

/// For vectors of length 1.
#[derive(Clone)]
pub(crate) struct FloatCosine;

/// For a [`QuantizedEmbedding`].
#[derive(Clone)]
pub(crate) struct ByteCosine;

impl Metric for FloatCosine {
    type Family = Dense<f32>;

    fn distance(&self, a: &[f32], b: &[f32]) -> f32 {
        1.0 - dot(a, b)
    }
}

impl Metric for ByteCosine {
    type Family = Qi8;

    fn distance(&self, a: Qi8Ref<'_>, b: Qi8Ref<'_>) -> f32 {
        1.0 - byte_dot(a.data, b.data) as f32 * a.scale * b.scale
    }
}

/// An embedding whose largest value uses the whole range of a byte.
pub(crate) struct QuantizedEmbedding {
    values: Vec<i8>,
    /// The factor that gives it length 1.
    scale: f32,
}

impl QuantizedEmbedding {
    pub(crate) fn new(embedding: &[f32]) -> Self {
        let values: Vec<i8> = within_one(embedding).map(|value| (value * 127.0).round() as i8).collect();
        Self { scale: (byte_dot(&values, &values).max(1) as f32).sqrt().recip(), values }
    }

    pub(crate) fn view(&self) -> Qi8Ref<'_> {
        Qi8Ref { data: &self.values, scale: self.scale, zero_point: 0 }
    }
}

/// Returns an embedding with length 1; a zero vector stays as it is.
pub(crate) fn normalize(embedding: &[f32]) -> Vec<f32> {
    let values: Vec<f32> = within_one(embedding).collect();
    let length = dot(&values, &values).sqrt().max(f32::MIN_POSITIVE);
    values.iter().map(|value| value / length).collect()
}

fn within_one(embedding: &[f32]) -> impl Iterator<Item = f32> {
    let largest = embedding.iter().fold(f32::MIN_POSITIVE, |largest, value| largest.max(value.abs()));
    embedding.iter().map(move |value| value / largest)
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        sums.iter_mut().zip(a.iter().zip(b)).for_each(|(sum, (a, b))| *sum += a * b);
    }
    sums.into_iter().chain(a_rest.iter().zip(b_rest).map(|(a, b)| a * b)).sum()
}

/// The sum cannot overflow below 133,000 dimensions; without a check for that, the loop is vectorized.
fn byte_dot(a: &[i8], b: &[i8]) -> i32 {
    a.iter().zip(b).fold(0, |sum: i32, (a, b)| sum.wrapping_add(i32::from(*a).wrapping_mul(i32::from(*b))))
}
