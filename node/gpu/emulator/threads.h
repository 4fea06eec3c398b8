/* What the emulated device offers to kernels and to its driver. */
#pragma once

/* The most that a kernel can declare on every GPU. */
enum { SHARED_BYTES = 48 << 10 };

typedef enum { AT_END, AT_BARRIER, AT_WARP_BARRIER, AT_COPIES, AT_SHUFFLE, AT_PRODUCT } Wait;

typedef struct EmulatedKernel {
    const char *name;
    void (*entry)(const void *arguments);
    u32 threads, lanes, argument_bytes;
    const struct EmulatedKernel *next;
} EmulatedKernel;

typedef struct {
    u32 thread, block[3];
} EmulatedPlace;
extern __thread EmulatedPlace emulated_place;

void emulated_register(EmulatedKernel *kernel);
void *emulated_shared(u32 bytes);
void emulated_synchronize(Wait wait, u32 number);
u32 emulated_shuffle(u32 value, u32 mask);
void emulated_start_copy(u8 *to, const u8 *from);
void emulated_multiply(i32 *sums, const Octet *weights, Octet input, i32 start);

typedef struct Processor Processor;

/* Returns null without memory; free() ends it. `omitted` is the number of a barrier or wait that does nothing. */
Processor *emulated_processor(u64 seed, u32 omitted);
/* Returns 0 if threads that must meet have gone different ways, which leaves the processor unusable. */
int emulated_run(Processor *processor, const EmulatedKernel *kernel, const u32 *grid, const void *arguments);
