/* All kernels of a model. Their results have the bits of the CPU engine, whose kernels (node/engine/src/kernels) define each order of operations.
 *
 * A grid may be larger than its batch, so that one graph serves batches of similar size: kernels read the number of rows from the device's memory. */

#include "attention.h"
#include "choice.h"
#include "matrices.h"
#include "rows.h"

#ifdef BARRIER_COUNT
const u32 BARRIER_COUNT = __COUNTER__;
#endif
