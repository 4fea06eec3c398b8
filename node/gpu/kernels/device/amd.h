/* AMD's CDNA 3, without its headers. */
#pragma once

#define LANES 64
#define BLOCK_SIZE(threads) amdgpu_flat_work_group_size(threads, threads)

#define THREAD __builtin_amdgcn_workitem_id_x()
#define BLOCK_X __builtin_amdgcn_workgroup_id_x()
#define BLOCK_Y __builtin_amdgcn_workgroup_id_y()
#define BLOCK_Z __builtin_amdgcn_workgroup_id_z()

typedef i32 Words __attribute__((vector_size(16)));

/* The instructions alone order no memory. */
#define FENCED(scope, meeting) (__builtin_amdgcn_fence(__ATOMIC_RELEASE, scope), meeting, __builtin_amdgcn_fence(__ATOMIC_ACQUIRE, scope))
INLINE void barrier(void) { FENCED("workgroup", __builtin_amdgcn_s_barrier()); }
INLINE void warp_barrier(void) { FENCED("wavefront", __builtin_amdgcn_wave_barrier()); }
INLINE u32 shuffle(u32 value, u32 mask) { return __builtin_amdgcn_ds_bpermute((THREAD % LANES ^ mask) * sizeof value, value); }

/* It has no asynchronous copy of this size. */
INLINE void start_copy(u8 *to, const u8 *from) { *(Words *)to = *(const Words *)from; }
INLINE void wait_for_copies(void) {}

INLINE float from_half(u16 bits) { return __builtin_bit_cast(_Float16, bits); }
INLINE u16 to_half(float value) {
    /* Hides the value's origin: an instruction of mixed precision would round once where the CPU rounds twice. */
    asm("" : "+v"(value));
    return __builtin_bit_cast(u16, (_Float16)value);
}
INLINE float square_root(float value) { return __builtin_sqrtf(value); }

INLINE void multiply_tile(i32 *sums, const Octet *weights, Octet input, i32 start) {
    const long a = __builtin_bit_cast(long, weights[0]), b = __builtin_bit_cast(long, input);
    const Words products = __builtin_amdgcn_mfma_i32_16x16x32_i8(a, b, Words{} + start, 0, 0, 0);
    __builtin_memcpy(sums, &products, sizeof products);
}
