//! CUDA driver stubs, for node start-up tests that load this library as `libcuda.so.1`.
//!
//! Each returns its error in the script, or success. None reads an argument or writes a result, so nothing can be computed.

use nvml_wrapper_sys::bindings::nvmlReturn_t;

use crate::script::stub_call;

macro_rules! functions {
    ($($name:ident)*) => {$(
        #[unsafe(no_mangle)]
        extern "C" fn $name() -> nvmlReturn_t {
            stub_call(stringify!($name), |_| 0)
        }
    )*};
}

functions! {
    cuInit cuDriverGetVersion cuDeviceGet cuDeviceGetName cuDevicePrimaryCtxRetain
    cuDevicePrimaryCtxRelease_v2 cuCtxSetCurrent cuModuleLoadData cuModuleUnload cuModuleGetFunction
    cuStreamCreate cuStreamSynchronize cuStreamDestroy_v2 cuMemAlloc_v2 cuMemFree_v2 cuMemHostAlloc
    cuMemFreeHost cuMemcpyHtoDAsync_v2 cuMemcpyDtoHAsync_v2 cuStreamBeginCapture_v2 cuLaunchKernel
    cuStreamEndCapture cuGraphDestroy cuGraphInstantiateWithFlags cuGraphLaunch cuGraphExecDestroy
    cuEventCreate cuEventRecord cuEventSynchronize cuEventDestroy_v2
}
