/* What kernels may use of a device. They are C for gcc, which compiles them for the emulated device, and C++ for clang, which compiles them
 * for GPUs. Both get -ffp-contract=off, so every float operation is an IEEE one, in the order in which it is written.
 *
 *   barrier()           all threads of the block meet, and see each other's writes
 *   warp_barrier()      the same for the LANES threads of a warp
 *   shuffle(value, m)   the value of lane `own ^ m`
 *   start_copy(to, at)  begins to copy 16 bytes into shared memory; wait_for_copies() completes those of this thread
 *   multiply_tile(…)    the matrix unit: 16 rows of weights times TILE inputs, over 32 columns of signed bytes
 *
 * All lanes of a warp must reach the same barrier, shuffle or product. */
#pragma once

typedef unsigned char u8;
typedef signed char i8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef int i32;
typedef unsigned long long u64;

/* Each argument of a kernel takes eight bytes, so the host passes an array of words. */
typedef u32 Count __attribute__((aligned(8)));
typedef float Real __attribute__((aligned(8)));

/* Eight neighbouring columns, a signed byte each. */
typedef struct __attribute__((aligned(8))) {
    u32 low, high;
} Octet;

#if defined(__NVPTX__) || defined(__AMDGCN__)
#define INLINE static inline __attribute__((device, always_inline))
#define UNROLL _Pragma("unroll")
#define SHARED(Type, name) __attribute__((shared, aligned(16))) Type name[1]
#define KERNEL(name, threads, Arguments) extern "C" __attribute__((global, BLOCK_SIZE(threads))) void name(const Arguments a)
#endif

#if defined(__NVPTX__)
#include "device/nvidia.h"
#elif defined(__AMDGCN__)
#include "device/amd.h"
#else
#include "device/emulated.h"
#endif

/* A lane passes one octet of LOADED_ROWS rows and of one input to the matrix unit, and gets SUM_ROWS × SUM_INPUTS sums. Integer sums do not
 * depend on the order of rows or columns, so both are assigned such that a lane reads neighbouring bytes. */
#if LANES == 32
enum { TILE = 8, LOADED_ROWS = 2, SUM_ROWS = 2, SUM_INPUTS = 2 };
INLINE u32 loaded_octet(u32 lane) { return lane % 4; }
INLINE u32 loaded_input(u32 lane) { return lane / 4; }
INLINE u32 first_sum_row(u32 lane) { return lane / 4 * SUM_ROWS; }
INLINE u32 first_sum_input(u32 lane) { return lane % 4 * SUM_INPUTS; }
#else
enum { TILE = 16, LOADED_ROWS = 1, SUM_ROWS = 4, SUM_INPUTS = 1 };
INLINE u32 loaded_octet(u32 lane) { return lane / 16; }
INLINE u32 loaded_input(u32 lane) { return lane % 16; }
INLINE u32 first_sum_row(u32 lane) { return lane / 16 * SUM_ROWS; }
INLINE u32 first_sum_input(u32 lane) { return lane % 16; }
#endif
INLINE u32 first_loaded_row(u32 lane) { return loaded_input(lane) * LOADED_ROWS; }
