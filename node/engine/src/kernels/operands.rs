//! The operands of quantized multiplications: 32 columns of a group, unpacked once, and their exact products with a *tile* of
//! activation rows. The sums of a tile stay in registers, and each loaded operand is used several times.

use std::marker::PhantomData;

use super::activation::{BLOCK, QuantBlock};
use super::format::{Numbers, QUADS, Quads, QuantFormat};
use super::isa::{Isa, MAX_PARTS, QUAD};

/// One sum for each part of a group.
pub(super) type Sums<I> = [<I as Isa>::Float; MAX_PARTS];

/// 32 columns of a group, in the form in which they are multiplied by many rows.
pub(super) trait Operands<I: Isa> {
    type Format: QuantFormat;
    /// The same columns of an activation row.
    type Input: Copy;

    fn input(block: &QuantBlock) -> Self::Input;
    fn unpack(isa: I, packed: &[u8], sub_block: usize) -> Self;
    fn add_products<const M: usize>(&self, isa: I, inputs: &[Self::Input; M], sums: &mut [Sums<I>; M]);
}

/// One part of a group, with a byte for each weight.
pub(super) struct Part<I: Isa, F> {
    quads: Quads<I>,
    scale: I::Float,
    minimum: I::Float,
    format: PhantomData<F>,
}

impl<I: Isa, F: QuantFormat> Part<I, F> {
    #[inline(always)]
    pub(super) fn unpack(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Self {
        let (scale, minimum) = F::scales(isa, packed, sub_block, part);
        Self { quads: F::unpack(isa, packed, sub_block, part), scale, minimum, format: PhantomData }
    }

    /// Adds the product with a single row.
    #[inline(always)]
    pub(super) fn add_product(&self, isa: I, input: &QuantBlock, sum: I::Float) -> I::Float {
        let [[dot, _]] = dots(isa, std::slice::from_ref(self), std::array::from_ref(input));
        self.add_dot(isa, dot, input, sum)
    }

    #[inline(always)]
    fn add_dot(&self, isa: I, dot: I::Int, input: &QuantBlock, sum: I::Float) -> I::Float {
        let sum = isa.fma(isa.mul(isa.to_float(dot), isa.splat(input.scale)), self.scale, sum);
        if F::HALF_MINIMUMS {
            let first = isa.widen_scaled(isa.splat_narrow(input.six_bit_offsets[0]), self.quads.minimums[0]);
            let second = isa.widen_scaled(isa.splat_narrow(input.six_bit_offsets[1]), self.quads.minimums[1]);
            return isa.fma(
                isa.mul(isa.to_float(isa.add_int(first, second)), isa.splat(input.scale)),
                self.minimum,
                sum,
            );
        }

        if F::MINIMUM { isa.fma(self.minimum, isa.splat(input.scaled_sum), sum) } else { sum }
    }
}

/// Returns the exact sum of weights times inputs for each row and part.
#[inline(always)]
fn dots<I: Isa, F: QuantFormat, const M: usize>(
    isa: I,
    parts: &[Part<I, F>],
    inputs: &[QuantBlock; M],
) -> [[I::Int; MAX_PARTS]; M] {
    let mut dots = [[isa.splat_int(0); MAX_PARTS]; M];

    // A narrow sum holds eight quads of four bits, and four quads of five or of six centred bits.
    let runs = if matches!(F::NUMBERS, Numbers::FiveBits | Numbers::SixBits) { 2 } else { 1 };
    let offset = if matches!(F::NUMBERS, Numbers::Signed) { I::SIGNED_OFFSET } else { F::OFFSET };
    each_below!(@ 0 1, runs, run => {
        let mut sums = [[isa.splat_int(0); MAX_PARTS]; M];
        if matches!(F::NUMBERS, Numbers::SixBits) {
            each_below!(M, row => { sums[row] = [isa.splat_narrow(inputs[row].six_bit_offsets[run]); MAX_PARTS]; });
        }
        each_below!(QUADS / runs, step => {
            let quad = run * QUADS / runs + step;
            each_below!(M, row => {
                let input = isa.splat_int(bytemuck::cast(inputs[row].quants.as_chunks::<QUAD>().0[quad]));
                for (sum, part) in sums[row].iter_mut().zip(parts) {
                    *sum = match F::NUMBERS {
                        Numbers::Signed => isa.add_signed_products(*sum, part.quads.bytes[quad], input),
                        _ => isa.add_products(*sum, part.quads.bytes[quad], input),
                    };
                }
            });
        });
        each_below!(M, row => {
            for ((dot, sum), part) in dots[row].iter_mut().zip(sums[row]).zip(parts) {
                *dot = isa.add_int(*dot, match F::NUMBERS {
                    Numbers::Signed => sum,
                    Numbers::SixBits => isa.widen_scaled(sum, part.quads.factors[run]),
                    Numbers::FourBits | Numbers::FiveBits => isa.widen_scaled(sum, isa.splat_int(1)),
                });
                if run == 0 && offset != 0 {
                    *dot = isa.add_int(*dot, isa.splat_int(-offset * inputs[row].sum));
                }
            }
        });
    });

    dots
}

impl<I: Isa, F: QuantFormat> Operands<I> for [Part<I, F>; MAX_PARTS] {
    type Format = F;
    type Input = QuantBlock;

    #[inline(always)]
    fn input(block: &QuantBlock) -> QuantBlock {
        *block
    }

    #[inline(always)]
    fn unpack(isa: I, packed: &[u8], sub_block: usize) -> Self {
        [Part::unpack(isa, packed, sub_block, 0), Part::unpack(isa, packed, sub_block, I::PARTS - 1)]
    }

    #[inline(always)]
    fn add_products<const M: usize>(&self, isa: I, inputs: &[QuantBlock; M], sums: &mut [Sums<I>; M]) {
        let dots = dots(isa, &self[..I::PARTS], inputs);
        each_below!(M, row => {
            for part in 0..I::PARTS {
                sums[row][part] = self[part].add_dot(isa, dots[row][part], &inputs[row], sums[row][part]);
            }
        });
    }
}

/// [`Numbers::Signed`] with 16 bits for each weight, where [`Isa::PREFERS_WORDS`].
pub(super) struct Words<I: Isa, F> {
    /// For each quad, its even columns and then its odd ones.
    pairs: [[I::Int; MAX_PARTS]; 2 * QUADS],
    scales: Sums<I>,
    format: PhantomData<F>,
}

/// Activations in the order of [`Words`].
#[derive(Clone, Copy)]
pub(super) struct WordBlock {
    quants: [i16; BLOCK],
    scale: f32,
}

impl<I: Isa, F: QuantFormat> Operands<I> for Words<I, F> {
    type Format = F;
    type Input = WordBlock;

    #[inline(always)]
    fn input(block: &QuantBlock) -> WordBlock {
        let mut quants = [0; BLOCK];
        for (words, quad) in
            quants.as_chunks_mut::<QUAD>().0.iter_mut().zip(block.quants.as_chunks::<QUAD>().0)
        {
            *words = [quad[0], quad[2], quad[1], quad[3]].map(i16::from);
        }

        WordBlock { quants, scale: block.scale }
    }

    #[inline(always)]
    fn unpack(isa: I, packed: &[u8], sub_block: usize) -> Self {
        let mut words = Self {
            pairs: [[isa.splat_int(0); MAX_PARTS]; 2 * QUADS],
            scales: [isa.splat(0.0); MAX_PARTS],
            format: PhantomData,
        };

        for part in 0..I::PARTS {
            let bytes = Part::<I, F>::unpack(isa, packed, sub_block, part);
            words.scales[part] = bytes.scale;
            for (quad, bytes) in bytes.quads.bytes.into_iter().enumerate() {
                [words.pairs[2 * quad][part], words.pairs[2 * quad + 1][part]] = isa.split_words(bytes);
            }
        }

        words
    }

    #[inline(always)]
    fn add_products<const M: usize>(&self, isa: I, inputs: &[WordBlock; M], sums: &mut [Sums<I>; M]) {
        let mut dots = [[isa.splat_int(0); MAX_PARTS]; M];
        each_below!(QUADS, quad => { each_below!(@ 0 1, 2, odd => {
            let pair = 2 * quad + odd;
            let weights = &self.pairs[pair];
            each_below!(M, row => {
                let input = isa.splat_int(bytemuck::cast(inputs[row].quants.as_chunks::<2>().0[pair]));
                for part in 0..I::PARTS {
                    dots[row][part] = isa.add_word_products(dots[row][part], weights[part], input);
                }
            });
        }); });

        each_below!(M, row => {
            for part in 0..I::PARTS {
                let scaled = isa.mul(isa.to_float(dots[row][part]), isa.splat(inputs[row].scale));
                sums[row][part] = isa.fma(scaled, self.scales[part], sums[row][part]);
            }
        });
    }
}
