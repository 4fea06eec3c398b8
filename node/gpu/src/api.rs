//! GPU driver API bindings. The CUDA and HIP functions have the same parameters, and the emulator implements CUDA's.
#![expect(unsafe_code, reason = "loads functions from a library")]

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};

use libloading::Library;
use serde::{Deserialize, Serialize};

use crate::{DeviceAddress, GpuError};

/// An object of the driver.
pub(crate) type Handle = *mut c_void;

/// The same code in both drivers.
const OUT_OF_MEMORY: c_int = 2;

unsafe extern "C" {
    fn emulated_symbol(name: *const c_char) -> Handle;
    safe static emulated_barriers_32: u32;
}

/// What runs the kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum ComputeApi {
    /// The first GPU that `CUDA_VISIBLE_DEVICES` leaves.
    Cuda,
    /// The first GPU that `ROCR_VISIBLE_DEVICES` leaves.
    Hip,
    /// The calling thread.
    Emulated(Emulation),
}

/// How the emulated device behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Emulation {
    /// Whether it has AMD's warps and matrix unit instead of NVIDIA's.
    pub is_amd: bool,
    /// Draws the order of blocks, warps and lanes.
    pub seed: u64,
    /// A barrier or wait that does nothing, to show that tests would miss it.
    pub omitted_barrier: Option<u32>,
}

impl Emulation {
    /// The number of barriers and waits in the kernels' source.
    pub fn barriers() -> u32 {
        emulated_barriers_32
    }
}

impl ComputeApi {
    /// The code to try, in order: machine code, then text that the driver compiles for newer GPUs. Each is aligned and ends with a zero.
    pub(crate) fn images(self) -> Vec<Vec<u64>> {
        let files: &[&[u8]] = match self {
            Self::Cuda => &[
                include_bytes!("../generated/sm_90.cubin"),
                include_bytes!("../generated/sm_80.cubin"),
                include_bytes!("../generated/kernels.ptx"),
            ],
            Self::Hip => &[include_bytes!("../generated/gfx942.hsaco")],
            Self::Emulated(Emulation { is_amd, seed, omitted_barrier }) => {
                return vec![vec![
                    if is_amd { 64 } else { 32 },
                    seed,
                    omitted_barrier.unwrap_or(u32::MAX).into(),
                ]];
            }
        };

        let words = |file: &&[u8]| {
            [file, &[0; 8][..]].concat().as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect()
        };
        files.iter().map(words).collect()
    }

    /// A driver has threads of its own, so it is never unloaded.
    fn library(self) -> Result<Option<&'static Library>, libloading::Error> {
        // SAFETY: a vendor's library is made to be loaded.
        let load = |name| unsafe { Library::new(name) };
        let library = match self {
            Self::Cuda => load("libcuda.so.1"),
            Self::Hip => load("libamdhip64.so.7")
                .or_else(|_| load("libamdhip64.so.6"))
                .or_else(|_| load("/opt/rocm/lib/libamdhip64.so")),
            Self::Emulated(_) => return Ok(None),
        };
        Ok(Some(Box::leak(Box::new(library?))))
    }
}

struct Function {
    name: &'static CStr,
    address: Handle,
}

impl Function {
    fn find(library: Option<&Library>, name: &'static CStr) -> Result<Self, libloading::Error> {
        // SAFETY: both only look a name up.
        let address = unsafe {
            match library {
                Some(library) => *library.get(name.to_bytes_with_nul())?,
                None => emulated_symbol(name.as_ptr()),
            }
        };
        Ok(Self { name, address })
    }

    fn outcome(&self, code: c_int) -> Result<(), GpuError> {
        match code {
            0 => Ok(()),
            OUT_OF_MEMORY => Err(GpuError::OutOfMemory),
            _ => Err(GpuError::Call(self.name.to_string_lossy().into_owned(), code)),
        }
    }
}

macro_rules! functions {
    ($($name:ident: $cuda:literal $hip:literal ($($parameter:ident: $type:ty),*);)*) => {
        /// Each method requires what the vendors document for its function.
        pub(crate) struct Api {
            $($name: Function),*
        }

        impl Api {
            pub(crate) fn load(api: ComputeApi) -> Result<Self, libloading::Error> {
                let library = api.library()?;
                Ok(Self { $($name: Function::find(library, if api == ComputeApi::Hip { $hip } else { $cuda })?),* })
            }

            $(pub(crate) unsafe fn $name(&self, $($parameter: $type),*) -> Result<(), GpuError> {
                type Signature = unsafe extern "C" fn($($type),*) -> c_int;
                // SAFETY: the signature is that of the vendors' headers, and the caller vouches for the arguments.
                self.$name.outcome(unsafe { std::mem::transmute::<Handle, Signature>(self.$name.address)($($parameter),*) })
            })*
        }
    };
}

functions! {
    initialize: c"cuInit" c"hipInit" (flags: c_uint);
    version: c"cuDriverGetVersion" c"hipDriverGetVersion" (version: *mut c_int);
    device: c"cuDeviceGet" c"hipDeviceGet" (device: *mut c_int, ordinal: c_int);
    name: c"cuDeviceGetName" c"hipDeviceGetName" (name: *mut c_char, length: c_int, device: c_int);
    retain_context: c"cuDevicePrimaryCtxRetain" c"hipDevicePrimaryCtxRetain" (context: *mut Handle, device: c_int);
    release_context: c"cuDevicePrimaryCtxRelease_v2" c"hipDevicePrimaryCtxRelease" (device: c_int);
    set_context: c"cuCtxSetCurrent" c"hipCtxSetCurrent" (context: Handle);
    load_module: c"cuModuleLoadData" c"hipModuleLoadData" (module: *mut Handle, image: *const u64);
    unload_module: c"cuModuleUnload" c"hipModuleUnload" (module: Handle);
    kernel: c"cuModuleGetFunction" c"hipModuleGetFunction" (kernel: *mut Handle, module: Handle, name: *const c_char);
    create_stream: c"cuStreamCreate" c"hipStreamCreateWithFlags" (stream: *mut Handle, flags: c_uint);
    wait_for_stream: c"cuStreamSynchronize" c"hipStreamSynchronize" (stream: Handle);
    destroy_stream: c"cuStreamDestroy_v2" c"hipStreamDestroy" (stream: Handle);
    allocate: c"cuMemAlloc_v2" c"hipMalloc" (memory: *mut DeviceAddress, bytes: usize);
    free: c"cuMemFree_v2" c"hipFree" (memory: DeviceAddress);
    allocate_pinned: c"cuMemHostAlloc" c"hipHostMalloc" (memory: *mut *mut u8, bytes: usize, flags: c_uint);
    free_pinned: c"cuMemFreeHost" c"hipHostFree" (memory: *mut u8);
    upload: c"cuMemcpyHtoDAsync_v2" c"hipMemcpyHtoDAsync" (to: DeviceAddress, from: *const u8, bytes: usize, stream: Handle);
    download: c"cuMemcpyDtoHAsync_v2" c"hipMemcpyDtoHAsync" (to: *mut u8, from: DeviceAddress, bytes: usize, stream: Handle);
    begin_capture: c"cuStreamBeginCapture_v2" c"hipStreamBeginCapture" (stream: Handle, mode: c_int);
    launch_kernel: c"cuLaunchKernel" c"hipModuleLaunchKernel" (kernel: Handle, x: c_uint, y: c_uint, z: c_uint, threads_x: c_uint,
        threads_y: c_uint, threads_z: c_uint, shared_bytes: c_uint, stream: Handle, arguments: *mut *mut u64, extra: *mut Handle);
    end_capture: c"cuStreamEndCapture" c"hipStreamEndCapture" (stream: Handle, capture: *mut Handle);
    destroy_capture: c"cuGraphDestroy" c"hipGraphDestroy" (capture: Handle);
    instantiate: c"cuGraphInstantiateWithFlags" c"hipGraphInstantiateWithFlags" (graph: *mut Handle, capture: Handle, flags: u64);
    launch_graph: c"cuGraphLaunch" c"hipGraphLaunch" (graph: Handle, stream: Handle);
    destroy_graph: c"cuGraphExecDestroy" c"hipGraphExecDestroy" (graph: Handle);
    create_event: c"cuEventCreate" c"hipEventCreateWithFlags" (event: *mut Handle, flags: c_uint);
    record_event: c"cuEventRecord" c"hipEventRecord" (event: Handle, stream: Handle);
    wait_for_event: c"cuEventSynchronize" c"hipEventSynchronize" (event: Handle);
    destroy_event: c"cuEventDestroy_v2" c"hipEventDestroy" (event: Handle);
}
