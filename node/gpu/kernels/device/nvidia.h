/* NVIDIA from compute capability 8.0, without its headers. */
#pragma once

#define LANES 32
#define BLOCK_SIZE(threads) launch_bounds(threads)

#define THREAD ((u32)__nvvm_read_ptx_sreg_tid_x())
#define BLOCK_X ((u32)__nvvm_read_ptx_sreg_ctaid_x())
#define BLOCK_Y ((u32)__nvvm_read_ptx_sreg_ctaid_y())
#define BLOCK_Z ((u32)__nvvm_read_ptx_sreg_ctaid_z())

INLINE void barrier(void) { __nvvm_bar_sync(0); }
INLINE void warp_barrier(void) { asm volatile("bar.warp.sync 0xffffffff;" : : : "memory"); }
INLINE u32 shuffle(u32 value, u32 mask) { return __nvvm_shfl_sync_bfly_i32(~0u, value, mask, LANES - 1); }

INLINE void start_copy(u8 *to, const u8 *from) {
    __nvvm_cp_async_cg_shared_global_16((__attribute__((address_space(3))) void *)to, (const __attribute__((address_space(1))) void *)from);
}
INLINE void wait_for_copies(void) { asm volatile("cp.async.wait_all;" : : : "memory"); }

INLINE float from_half(u16 bits) { return __builtin_bit_cast(_Float16, bits); }
INLINE u16 to_half(float value) { return __builtin_bit_cast(u16, (_Float16)value); }
INLINE float square_root(float value) { return __nvvm_sqrt_rn_f(value); }

INLINE void multiply_tile(i32 *sums, const Octet *weights, Octet input, i32 start) {
    const i32 a[4] = {(i32)weights[0].low, (i32)weights[1].low, (i32)weights[0].high, (i32)weights[1].high};
    asm("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {%0, %1, %2, %3}, {%5, %6, %7, %8}, {%9, %10}, {%4, %4, %4, %4};"
        : "=r"(sums[0]), "=r"(sums[1]), "=r"(sums[2]), "=r"(sums[3])
        : "r"(start), "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(input.low), "r"(input.high));
}
