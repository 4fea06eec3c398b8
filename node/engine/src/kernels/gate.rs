//! Feed-forward activation functions: SwiGLU, GeGLU and plain GELU.

use super::Kernel;
use super::exp::exp;
use super::isa::Isa;

/// `gate = gate / (1 + exp(-gate)) · up`, for a length that is a multiple of 16.
pub(crate) struct SiluMultiply<'a> {
    pub(crate) gate: &'a mut [f32],
    pub(crate) up: &'a [f32],
}

impl Kernel for SiluMultiply<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        for (gate, up) in self.gate.chunks_exact_mut(I::LANES).zip(self.up.chunks_exact(I::LANES)) {
            let x = isa.load(gate);
            let one_and_exp = isa.add(isa.splat(1.0), exp(isa, isa.sub(isa.splat(0.0), x)));
            isa.store(isa.mul(isa.div(x, one_and_exp), isa.load(up)), gate);
        }
    }
}

/// `gate = gelu(gate) · up`, for a length that is a multiple of 16.
///
/// GELU in its common approximation, `x/2 · (1 + tanh(√(2/π) · (x + 0.044715 x³)))`, equals `x / (1 + exp(-y))` with `y`
/// twice the argument of `tanh`.
pub(crate) struct GeluMultiply<'a> {
    pub(crate) gate: &'a mut [f32],
    pub(crate) up: &'a [f32],
}

/// `-2 · √(2/π)`.
const FACTOR: f32 = -1.595_769_2;
const CUBIC: f32 = 0.044_715;

impl Kernel for GeluMultiply<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        for (gate, up) in self.gate.chunks_exact_mut(I::LANES).zip(self.up.chunks_exact(I::LANES)) {
            let x = isa.load(gate);
            let cubic = isa.mul(isa.mul(x, x), isa.splat(CUBIC));
            let y = isa.mul(isa.fma(cubic, x, x), isa.splat(FACTOR));
            let one_and_exp = isa.add(isa.splat(1.0), exp(isa, y));
            isa.store(isa.mul(isa.div(x, one_and_exp), isa.load(up)), gate);
        }
    }
}

/// `x = x · Φ(x)` with the normal distribution Φ: GELU itself, as BERT has it, for a length that is a multiple of 16.
///
/// `1 − Φ(|x|)` is formula 7.1.26 of Abramowitz and Stegun, within 1.5e-7: a polynomial in `1 / (1 + p · |x|)` times
/// `exp(−x²/2)`.
pub(crate) struct Gelu<'a>(pub(crate) &'a mut [f32]);

/// 0.3275911 / √2.
const TAIL_ARGUMENT: f32 = 0.231_641_89;
/// Half of the coefficients a5 to a1.
const TAIL: [f32; 5] = [0.530_702_7, -0.726_576, 0.710_706_9, -0.142_248_36, 0.127_414_8];

impl Kernel for Gelu<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        let zero = isa.splat(0.0);
        let one = isa.splat(1.0);
        for lanes in self.0.chunks_exact_mut(I::LANES) {
            let x = isa.load(lanes);
            let size = isa.max(isa.sub(zero, x), x);
            let t = isa.div(one, isa.fma(size, isa.splat(TAIL_ARGUMENT), one));
            let mut tail = isa.splat(TAIL[0]);
            for coefficient in &TAIL[1..] {
                tail = isa.fma(tail, t, isa.splat(*coefficient));
            }

            let tail = isa.mul(isa.mul(tail, t), exp(isa, isa.mul(isa.mul(x, x), isa.splat(-0.5))));
            // x · Φ(x) is x − |x| · tail above zero, and −|x| · tail below. The larger operand comes first, so that NaN stays.
            isa.store(isa.fma(isa.sub(zero, size), tail, isa.max(zero, x)), lanes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernels::isa::Scalar;

    #[test]
    fn gelu_is_the_product_with_the_normal_distribution() {
        for step in -1200..1200_i32 {
            let x = step as f32 / 100.0;
            let mut lanes = [x; 16];
            Gelu(&mut lanes).run(Scalar);
            let exact = f64::from(x) * 0.5 * libm::erfc(-f64::from(x) / std::f64::consts::SQRT_2);
            assert!((f64::from(lanes[0]) - exact).abs() < 1e-6, "gelu({x}) is {}, not {exact}", lanes[0]);
        }

        let mut lanes = [f32::NAN; 16];
        Gelu(&mut lanes).run(Scalar);
        assert!(lanes[0].is_nan());
    }
}
