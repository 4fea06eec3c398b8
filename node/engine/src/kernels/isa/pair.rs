//! A register pair: emulates sixteen SIMD lanes on machines with eight.

use super::Isa;

/// Operations on two registers of `I`, which share every broadcast of an input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pair<I>(pub(crate) I);

/// Methods that do the same to both halves.
macro_rules! on_both {
    ($($name:ident$(<$bits:ident>)?($($value:ident: $kind:ident),*; $($other:ident: $plain:ty),*) -> $result:ident;)*) => {
        $(#[inline(always)]
        fn $name$(<const $bits: u32>)?(self, $($value: Self::$kind,)* $($other: $plain),*) -> Self::$result {
            let half = |index: usize| self.0.$name$(::<$bits>)?($($value[index],)* $($other),*);
            [half(0), half(1)]
        })*
    };
}

/// Loads of two halves that follow each other in memory.
macro_rules! load_both {
    ($($name:ident(&[$element:ty]; $elements:expr) -> $result:ident;)*) => {
        $(#[inline(always)]
        fn $name(self, from: &[$element]) -> Self::$result {
            let (low, high) = from.split_at($elements * I::LANES);
            [self.0.$name(low), self.0.$name(high)]
        })*
    };
}

/// Stores of two halves that follow each other in memory.
macro_rules! store_both {
    ($($name:ident($kind:ident, &mut [$element:ty]);)*) => {
        $(#[inline(always)]
        fn $name(self, value: Self::$kind, to: &mut [$element]) {
            let (low, high) = to.split_at_mut(I::LANES);
            self.0.$name(value[0], low);
            self.0.$name(value[1], high);
        })*
    };
}

impl<I: Isa> Isa for Pair<I> {
    const LANES: usize = 2 * I::LANES;
    const TILE: usize = 1;

    type Float = [I::Float; 2];
    type Int = [I::Int; 2];
    type Bytes = [I::Bytes; 2];

    on_both! {
        add(a: Float, b: Float;) -> Float;
        sub(a: Float, b: Float;) -> Float;
        mul(a: Float, b: Float;) -> Float;
        div(a: Float, b: Float;) -> Float;
        fma(a: Float, b: Float, c: Float;) -> Float;
        min(a: Float, b: Float;) -> Float;
        max(a: Float, b: Float;) -> Float;
        zero_below(value: Float, x: Float, bound: Float;) -> Float;
        round(value: Float;) -> Int;
        absolute_bits(value: Float;) -> Int;
        to_float(value: Int;) -> Float;
        add_int(a: Int, b: Int;) -> Int;
        mul_int(a: Int, b: Int;) -> Int;
        max_int(a: Int, b: Int;) -> Int;
        power_of_two(exponent: Int;) -> Float;
        shift_right<BITS>(value: Bytes; mask: u8) -> Bytes;
        shift_left<BITS>(value: Bytes; mask: u8) -> Bytes;
        or_bytes(a: Bytes, b: Bytes;) -> Bytes;
    }

    load_both! {
        load(&[f32]; 1) -> Float;
        load_float_bytes(&[u8]; 4) -> Float;
        load_half_bytes(&[u8]; 2) -> Float;
        load_halves(&[u16]; 1) -> Float;
        load_widen(&[u8]; 1) -> Int;
        load_widen_signed(&[u8]; 1) -> Int;
        load_bytes(&[u8]; 4) -> Bytes;
    }

    store_both! {
        store(Float, &mut [f32]);
        store_halves(Float, &mut [u16]);
        store_narrow(Int, &mut [i8]);
    }

    #[inline(always)]
    fn splat(self, value: f32) -> Self::Float {
        [self.0.splat(value); 2]
    }

    #[inline(always)]
    fn splat_int(self, value: i32) -> Self::Int {
        [self.0.splat_int(value); 2]
    }

    #[inline(always)]
    fn sum_lanes(self, value: Self::Int) -> i32 {
        self.0.sum_lanes(self.0.add_int(value[0], value[1]))
    }

    #[inline(always)]
    fn max_lanes(self, value: Self::Int) -> i32 {
        self.0.max_lanes(self.0.max_int(value[0], value[1]))
    }

    #[inline(always)]
    fn dot_unsigned<const QUADS: usize, const CHAIN: usize>(
        self,
        weights: &[Self::Bytes; QUADS],
        inputs: &[i8],
    ) -> Self::Int {
        let half =
            |index: usize| self.0.dot_unsigned::<QUADS, CHAIN>(&weights.map(|both| both[index]), inputs);
        [half(0), half(1)]
    }

    #[inline(always)]
    fn dot_signed(self, weights: &[Self::Bytes; 8], inputs: &[i8; 32], sum: i32) -> Self::Int {
        let half = |index: usize| self.0.dot_signed(&weights.map(|both| both[index]), inputs, sum);
        [half(0), half(1)]
    }
}
