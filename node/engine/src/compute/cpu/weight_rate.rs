//! A matrix multiplication benchmark of this machine: with pipeline parallelism, a faster node gets more layers.

use std::time::Duration;

use helixflow_base::Bytes;
use rustix::time::{ClockId, clock_gettime};

use crate::gguf::TensorType;
use crate::kernels::{
    Activations, KernelSet, Kernels, LANES, MatMul, Needs, PackedMatrix, Write, packed_bytes,
};
use crate::memory::Region;

/// Each thread gets a matrix of up to 17 MiB, and all together 272 MiB: more than the caches hold, as with a model's weights.
const MAX_ROWS: usize = 4096;
const ROWS_OF_ALL: usize = 16 * MAX_ROWS;
const COLUMNS: usize = 4096;
const KIND: TensorType = TensorType::Q8_0;
/// The fastest pass counts, because others share the caches with the rest of a node's start.
const PASSES: u32 = 4;

/// Returns the weights that some threads multiply in a second, in bytes; 0 if there is no memory for the measurement.
pub fn measure_weight_rate(threads: usize) -> Bytes {
    let rows = (ROWS_OF_ALL / threads.max(1)).clamp(LANES, MAX_ROWS);
    let time = move || measure(rows).unwrap_or(Duration::MAX);
    let slowest = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(time)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or(Duration::MAX)).max()
    });
    let bytes = packed_bytes(KIND, rows, COLUMNS).unwrap_or(0) * threads;
    Bytes((bytes as f64 / slowest.unwrap_or(Duration::MAX).as_secs_f64()) as u64)
}

/// Returns the time that this thread has computed, without that in which others had its core.
fn computed() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// Returns the time that one thread needs for the matrix.
fn measure(rows: usize) -> Option<Duration> {
    let kernels = Kernels::new(KernelSet::best()).ok()?;
    let range = 0..packed_bytes(KIND, rows, COLUMNS)?;
    let mut weights = Region::<u8>::zeroed(range.end).ok()?;

    // Memory that was never written is not read from memory.
    weights.fill(1);
    let matrix = PackedMatrix { kind: KIND, rows, columns: COLUMNS, range };
    let mut inputs = Activations::default();
    inputs.reset(1, COLUMNS, Needs { quants: true, values: false });
    kernels.run(inputs.prepare(0, &[1.0; COLUMNS]));

    let mut out = vec![0.0; rows.next_multiple_of(LANES)];
    let mut pass = || {
        let began = computed();
        kernels.run(MatMul {
            matrix: &matrix,
            weights: &weights,
            groups: 0..matrix.groups(),
            rows: &[inputs.row(0)],
            out: &mut out,
            stride: rows.next_multiple_of(LANES),
            write: Write::Store,
        });

        computed().saturating_sub(began)
    };
    (0..PASSES).map(|_| pass()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_this_machine_is_measured() {
        // Slower than any machine that runs the tests, and faster than any memory.
        assert!((1 << 20..1 << 42).contains(&measure_weight_rate(2).0));
    }
}
