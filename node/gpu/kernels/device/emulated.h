/* The emulated device, with the LANES of either vendor. Barriers and waits are numbered, so that a test can leave out each. */
#pragma once
#include "../../emulator/threads.h"

#define INLINE static inline
#define UNROLL
#define SHARED(Type, name) _Static_assert(sizeof(Type) <= SHARED_BYTES, "too much shared memory"); Type *name = emulated_shared(sizeof(Type))
#define KERNEL(name, threads, Arguments) \
    static void name(const Arguments a); \
    static void name##_entry(const void *arguments) { name(*(const Arguments *)arguments); } \
    __attribute__((constructor)) static void name##_register(void) { \
        static EmulatedKernel kernel = {#name, name##_entry, threads, LANES, sizeof(Arguments), 0}; \
        emulated_register(&kernel); \
    } \
    static void name(const Arguments a)

#define THREAD emulated_place.thread
#define BLOCK_X emulated_place.block[0]
#define BLOCK_Y emulated_place.block[1]
#define BLOCK_Z emulated_place.block[2]

#define barrier() emulated_synchronize(AT_BARRIER, __COUNTER__)
#define warp_barrier() emulated_synchronize(AT_WARP_BARRIER, __COUNTER__)
#define wait_for_copies() emulated_synchronize(AT_COPIES, __COUNTER__)
#define shuffle emulated_shuffle
#define start_copy emulated_start_copy
#define multiply_tile emulated_multiply
#define square_root __builtin_sqrtf

/* Compilers before gcc 12 have no _Float16. */
INLINE float from_half(u16 bits) {
    const u32 exponent = bits >> 10 & 31, fraction = bits & 1023;
    const float finite = exponent ? (1024 + fraction) * 0x1p-25f * (1u << exponent) : fraction * 0x1p-24f;
    const float size = exponent < 31 ? finite : fraction ? __builtin_nanf("") : __builtin_inff();
    return bits >> 15 ? -size : size;
}

INLINE u16 to_half(float value) {
    const u32 sign = __builtin_signbit(value) ? 0x8000 : 0;
    const float size = __builtin_fabsf(value);
    if (!(size < 0x1p16f)) return sign | (size == size ? 0x7c00 : 0x7e00);
    const i32 exponent = size < 0x1p-14f ? -14 : __builtin_ilogbf(size);
    /* The leading bit of the significand adds one to the exponent. */
    return sign | (((exponent + 14) << 10) + (u32)__builtin_rintf(__builtin_ldexpf(size, 10 - exponent)));
}
