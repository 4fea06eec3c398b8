/* The driver of the emulated device. It has the functions of CUDA's driver interface, so tests run the same host code as GPUs do. Every call
 * completes before it returns. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "../kernels/device.h"

enum { SUCCESS = 0, INVALID_VALUE = 1, OUT_OF_MEMORY = 2, NOT_FOUND = 500, LAUNCH_FAILED = 719 };
enum { MAX_GRID = 65535, MAX_ARGUMENT_WORDS = 32, ALIGNMENT = 16 };
/* So much of new memory is NaN. The rest of a large KV cache takes no memory until it is used. */
enum { POISONED_BYTES = 4 << 20 };

/* What the host loads in place of machine code. */
typedef struct {
    u64 lanes, seed, omitted;
} Image;

typedef struct {
    u32 lanes, has_failed;
    Processor *processor;
} Context;

typedef struct Launch {
    const EmulatedKernel *kernel;
    u32 grid[3];
    u64 arguments[MAX_ARGUMENT_WORDS];
    struct Launch *next;
} Launch;

/* The graph that is being captured. */
typedef struct {
    Launch *first, **end;
} Stream;

static const EmulatedKernel *kernels;
static __thread Context *current;

void emulated_register(EmulatedKernel *kernel) { kernel->next = kernels, kernels = kernel; }

static int succeed(void) { return SUCCESS; }
static int create(void **object, size_t bytes) { return (*object = calloc(1, bytes)) ? SUCCESS : OUT_OF_MEMORY; }
static int destroy(void *object) { return free(object), SUCCESS; }
static int name(char *text, int length) { return snprintf(text, length, "emulated device"), SUCCESS; }
static int retain_context(void **context) { return create(context, sizeof(Context)); }
static int set_context(Context *context) { return current = context, SUCCESS; }
static int release_context(void) { return destroy(current); }
static int create_stream(void **stream) { return create(stream, sizeof(Stream)); }
static int copy(void *to, const void *from, size_t bytes) { return memcpy(to, from, bytes), SUCCESS; }

/* The memory ends at a page that cannot be touched. The page before it has the length of the mapping. */
static int allocate(u8 **memory, size_t bytes) {
    const size_t page = getpagesize(), length = (bytes + page - 1) / page * page + 2 * page;
    u8 *mapping = mmap(0, length, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapping == MAP_FAILED || mprotect(mapping + length - page, page, PROT_NONE)) return OUT_OF_MEMORY;
    *(size_t *)mapping = length;
    *memory = mapping + (length - page - bytes) / ALIGNMENT * ALIGNMENT;
    memset(*memory, 0xff, bytes < POISONED_BYTES ? bytes : POISONED_BYTES);
    return SUCCESS;
}

static int release(size_t memory) {
    size_t *mapping = (size_t *)((memory / getpagesize() - 1) * getpagesize());
    return munmap(mapping, *mapping) ? INVALID_VALUE : SUCCESS;
}

static int load_module(Processor **module, const Image *image) {
    current->lanes = image->lanes;
    return (*module = current->processor = emulated_processor(image->seed, image->omitted)) ? SUCCESS : OUT_OF_MEMORY;
}

static int find_kernel(const EmulatedKernel **kernel, void *module, const char *wanted) {
    for (*kernel = kernels; module && *kernel; *kernel = (*kernel)->next)
        if ((*kernel)->lanes == current->lanes && !strcmp((*kernel)->name, wanted)) return SUCCESS;
    return NOT_FOUND;
}

static int begin_capture(Stream *stream) { return *stream = (Stream){0, &stream->first}, SUCCESS; }
static int end_capture(Stream *stream, Launch **graph) { return *graph = stream->first, stream->end = 0, SUCCESS; }
static int instantiate(Launch **executable, Launch *graph) { return *executable = graph, SUCCESS; }

static int capture(const EmulatedKernel *kernel, u32 x, u32 y, u32 z, u32 threads, u32 threads_y, u32 threads_z, u32 shared, Stream *stream,
                   void **arguments) {
    const int fits = x && y && z && y <= MAX_GRID && z <= MAX_GRID && threads == kernel->threads && threads_y * threads_z == 1 && !shared;
    if (!fits || !stream->end) return INVALID_VALUE;
    Launch *launch = *stream->end = malloc(sizeof *launch);
    if (!launch) return OUT_OF_MEMORY;
    *launch = (Launch){.kernel = kernel, .grid = {x, y, z}};
    stream->end = &launch->next;
    return copy(launch->arguments, arguments[0], kernel->argument_bytes);
}

static int launch_graph(const Launch *launch) {
    for (; launch && !current->has_failed; launch = launch->next)
        current->has_failed = !emulated_run(current->processor, launch->kernel, launch->grid, launch->arguments);
    return current->has_failed ? LAUNCH_FAILED : SUCCESS;
}

static int destroy_graph(Launch *launch) {
    for (Launch *next; launch; launch = next) next = launch->next, free(launch);
    return SUCCESS;
}

/* Like dlsym(). A function leaves out the last parameters if it does not need them, which the calling conventions of Linux allow. */
void *emulated_symbol(const char *symbol) {
    static const struct {
        const char *symbol;
        void *function;
    } functions[] = {
        {"cuDeviceGetName", name}, {"cuDevicePrimaryCtxRetain", retain_context}, {"cuDevicePrimaryCtxRelease_v2", release_context},
        {"cuCtxSetCurrent", set_context}, {"cuStreamCreate", create_stream}, {"cuStreamDestroy_v2", destroy},
        {"cuMemAlloc_v2", allocate}, {"cuMemFree_v2", release}, {"cuMemHostAlloc", create}, {"cuMemFreeHost", destroy},
        {"cuMemcpyHtoDAsync_v2", copy}, {"cuMemcpyDtoHAsync_v2", copy},
        {"cuModuleLoadData", load_module}, {"cuModuleUnload", destroy}, {"cuModuleGetFunction", find_kernel}, {"cuLaunchKernel", capture},
        {"cuStreamBeginCapture_v2", begin_capture}, {"cuStreamEndCapture", end_capture}, {"cuGraphInstantiateWithFlags", instantiate},
        {"cuGraphLaunch", launch_graph}, {"cuGraphExecDestroy", destroy_graph},
    };
    for (size_t i = 0; i < sizeof functions / sizeof *functions; i++)
        if (!strcmp(functions[i].symbol, symbol)) return functions[i].function;
    /* Events and waits have nothing to do. */
    return succeed;
}
