//! The in-process GPU device: calls the driver directly.
#![expect(unsafe_code, reason = "calls the driver")]

use std::collections::{BTreeMap, VecDeque};
use std::ffi::{CStr, c_int, c_uint};
use std::ptr::null_mut;

use crate::api::{Api, Handle};
use crate::{ComputeApi, ComputeDevice, DeviceAddress, GpuError, KernelLaunch};

/// Flags that both drivers have: a stream that does not wait for others, an event without a time, a capture that leaves other threads alone.
const NON_BLOCKING: c_uint = 1;
const DISABLE_TIMING: c_uint = 2;
const THREAD_LOCAL: c_int = 1;
/// No kernel has a larger structure of arguments.
const MAX_ARGUMENTS: usize = 32;
/// The most uploads under way: those of two batches.
const MAX_UPLOADS: usize = 8;

/// A GPU or the emulated device, with the kernels loaded.
pub struct DriverDevice {
    api: Api,
    description: String,
    device: c_int,
    context: Handle,
    module: Handle,
    /// A driver may read a kernel only when it is first used.
    _images: Vec<Vec<u64>>,
    stream: Handle,
    memory: Vec<DeviceAddress>,
    graphs: BTreeMap<usize, Handle>,
    /// The oldest first.
    uploads: VecDeque<Transfer>,
    downloads: VecDeque<Transfer>,
    received: Vec<Transfer>,
}

/// Pinned memory, which the device copies while the host goes on, and the event after that copy.
#[derive(Default)]
struct Transfer {
    memory: *mut u8,
    capacity: usize,
    length: usize,
    event: Handle,
}

// SAFETY: any thread may use a context, and every method makes it the current one first.
unsafe impl Send for DriverDevice {}

/// Returns what a function writes through a pointer.
fn output<T: Default>(call: impl FnOnce(*mut T) -> Result<(), GpuError>) -> Result<T, GpuError> {
    let mut value = T::default();
    call(&raw mut value).map(|()| value)
}

/// Returns the first module that the driver does not refuse.
fn first_module(
    attempts: impl Iterator<Item = Result<Handle, GpuError>>,
    description: &str,
) -> Result<Handle, GpuError> {
    let mut codes = Vec::new();
    for attempt in attempts {
        let Err(GpuError::Call(_, code)) = attempt else { return attempt };
        codes.push(code);
    }
    Err(GpuError::NoKernels(description.to_owned(), codes))
}

impl DriverDevice {
    /// Loads the driver and the kernels.
    pub fn open(wanted: ComputeApi) -> Result<Self, GpuError> {
        let api = Api::load(wanted).map_err(|error| GpuError::NoDriver(error.to_string()))?;
        let images = wanted.images();
        let mut name = [0_u8; 256];

        // SAFETY: each call gets the objects that those before it have created, and buffers of the lengths that it is told.
        unsafe {
            let device = api.initialize(0).and_then(|()| output(|device| api.device(device, 0)));
            let device = device.map_err(|error| match error {
                GpuError::Call(function, code) => GpuError::DriverStart(function, code),
                other => other,
            })?;
            api.name(name.as_mut_ptr().cast(), name.len() as c_int, device)?;

            let name = CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy();
            let description = format!("{name}, driver {}", output(|version| api.version(version))?);
            let context = output(|context| api.retain_context(context, device))?;
            api.set_context(context)?;

            let load = |image: &Vec<u64>| output(|module| api.load_module(module, image.as_ptr()));
            let module = first_module(images.iter().map(load), &description)?;
            let stream = output(|stream| api.create_stream(stream, NON_BLOCKING))?;
            Ok(Self {
                api,
                description,
                device,
                context,
                module,
                _images: images,
                stream,
                memory: Default::default(),
                graphs: Default::default(),
                uploads: Default::default(),
                downloads: Default::default(),
                received: Default::default(),
            })
        }
    }

    /// The GPU's name and the driver's version.
    pub fn description(&self) -> &str {
        &self.description
    }

    /// Returns the functions, ready for this thread.
    fn current(&self) -> Result<&Api, GpuError> {
        // SAFETY: the context lasts as long as `self`.
        unsafe { self.api.set_context(self.context) }.map(|()| &self.api)
    }

    /// Returns a transfer of this length whose memory is not in use: an earlier one, if there is any.
    fn transfer(&self, earlier: Option<Transfer>, length: usize) -> Result<Transfer, GpuError> {
        let api = self.current()?;
        let mut transfer = Transfer { length, ..earlier.unwrap_or_default() };

        // SAFETY: memory is freed only after the event that follows its last copy.
        unsafe {
            if transfer.event.is_null() {
                api.create_event(&raw mut transfer.event, DISABLE_TIMING)?;
            }

            api.wait_for_event(transfer.event)?;
            if transfer.capacity < length.max(1) {
                if !transfer.memory.is_null() {
                    api.free_pinned(transfer.memory)?;
                }
                transfer.capacity = length.next_power_of_two();
                api.allocate_pinned(&raw mut transfer.memory, transfer.capacity, 0)?;
            }
        }

        Ok(transfer)
    }

    fn close(&self) -> Result<(), GpuError> {
        let api = self.current()?;

        // SAFETY: once the stream is idle nothing uses these objects, and each is destroyed once.
        unsafe {
            api.wait_for_stream(self.stream)?;
            for transfer in self.uploads.iter().chain(&self.downloads).chain(&self.received) {
                api.free_pinned(transfer.memory)?;
                api.destroy_event(transfer.event)?;
            }

            self.graphs.values().try_for_each(|graph| api.destroy_graph(*graph))?;
            self.memory.iter().try_for_each(|memory| api.free(*memory))?;
            api.destroy_stream(self.stream)?;
            api.unload_module(self.module)?;
            api.release_context(self.device)
        }
    }
}

impl Drop for DriverDevice {
    fn drop(&mut self) {
        // What a failed driver holds is freed with the process.
        let _ = self.close();
    }
}

impl ComputeDevice for DriverDevice {
    fn allocate(&mut self, bytes: usize) -> Result<DeviceAddress, GpuError> {
        // SAFETY: it only writes the address.
        let memory = output(|memory| unsafe { self.current()?.allocate(memory, bytes.max(1)) })?;
        self.memory.push(memory);
        Ok(memory)
    }

    fn upload(&mut self, to: DeviceAddress, bytes: &[u8]) -> Result<(), GpuError> {
        let earlier = if self.uploads.len() < MAX_UPLOADS { None } else { self.uploads.pop_front() };
        let transfer = self.transfer(earlier, bytes.len())?;

        // SAFETY: the pinned memory has this length, and is left alone until the event.
        unsafe {
            transfer.memory.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            self.api.upload(to, transfer.memory, bytes.len(), self.stream)?;
            self.api.record_event(transfer.event, self.stream)?;
        }

        self.uploads.push_back(transfer);
        Ok(())
    }

    fn record(&mut self, graph: usize, kernels: Vec<KernelLaunch>) -> Result<(), GpuError> {
        let replaced = self.graphs.remove(&graph);
        let api = self.current()?;
        let stream = self.stream;

        // SAFETY: names end with a zero, the driver copies the arguments during the call, and a graph is destroyed only when it is idle.
        unsafe {
            if let Some(replaced) = replaced {
                api.wait_for_stream(stream)?;
                api.destroy_graph(replaced)?;
            }

            // Finding a kernel may load it, which is not done during a capture.
            let find = |name: String| output(|kernel| api.kernel(kernel, self.module, name.as_ptr().cast()));
            let found: Vec<_> =
                kernels.iter().map(|entry| find(format!("{}\0", entry.kernel))).collect::<Result<_, _>>()?;
            api.begin_capture(stream, THREAD_LOCAL)?;

            for (kernel, KernelLaunch { grid: [x, y, z], threads, mut arguments, .. }) in
                found.into_iter().zip(kernels)
            {
                arguments.resize(MAX_ARGUMENTS, 0);
                api.launch_kernel(
                    kernel,
                    x,
                    y,
                    z,
                    threads,
                    1,
                    1,
                    0,
                    stream,
                    &mut arguments.as_mut_ptr(),
                    null_mut(),
                )?;
            }

            let capture = output(|capture| api.end_capture(stream, capture))?;
            self.graphs.insert(graph, output(|graph| self.api.instantiate(graph, capture, 0))?);
            self.api.destroy_capture(capture)
        }
    }

    fn launch(&mut self, graph: usize) -> Result<(), GpuError> {
        let graph = self.graphs.get(&graph).ok_or(GpuError::NotBegun)?;
        // SAFETY: both objects exist. The engine gives kernels only memory of this device, and validates each batch.
        unsafe { self.current()?.launch_graph(*graph, self.stream) }
    }

    fn download(&mut self, pieces: Vec<(DeviceAddress, usize)>) -> Result<(), GpuError> {
        let earlier = self.received.pop();
        let transfer = self.transfer(earlier, pieces.iter().map(|(_, length)| length).sum())?;
        let mut to = transfer.memory;

        // SAFETY: the pinned memory has room for all pieces, and is left alone until the event.
        unsafe {
            for (from, length) in pieces {
                self.api.download(to, from, length, self.stream)?;
                to = to.add(length);
            }
            self.api.record_event(transfer.event, self.stream)?;
        }

        self.downloads.push_back(transfer);
        Ok(())
    }

    fn receive(&mut self) -> Result<Vec<u8>, GpuError> {
        let transfer = self.downloads.pop_front().ok_or(GpuError::NotBegun)?;

        // SAFETY: after the event, the device has written all of this length.
        let bytes = unsafe {
            self.current()?.wait_for_event(transfer.event)?;
            std::slice::from_raw_parts(transfer.memory, transfer.length).to_vec()
        };
        self.received.push(transfer);
        Ok(bytes)
    }
}
