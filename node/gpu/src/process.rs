//! The out-of-process GPU device. A driver hang or crash affects only the child process, whose exit frees the GPU's memory.
//!
//! Calls travel over a socket that is the process's standard input. Only those with a result are answered, so a batch costs one round trip.

use std::io::{self, BufReader, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Child, Command};
use std::thread::Builder;
use std::time::Duration;

use bincode::config::standard;
use bincode::error::DecodeError;
use bincode::serde::{decode_from_std_read, encode_to_vec};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{ComputeApi, ComputeDevice, DeviceAddress, DriverDevice, GpuError, KernelLaunch};

/// Time limit for the start, in which the driver may have to compile the kernels.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the process checks that its parent lives.
const PARENT_CHECK: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
enum Call {
    Allocate(usize),
    Upload(DeviceAddress, Bytes),
    Record(usize, Vec<KernelLaunch>),
    Launch(usize),
    Download(Vec<(DeviceAddress, usize)>),
    Receive,
}

struct Socket(BufReader<UnixStream>);

impl Socket {
    fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.0.get_mut().write_all(&encode_to_vec(message, standard()).map_err(io::Error::other)?)
    }

    fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        decode_from_std_read(&mut self.0, standard()).map_err(|error| match error {
            DecodeError::Io { inner, .. } => inner,
            other => io::Error::other(other),
        })
    }

    fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        self.0.get_ref().set_write_timeout(Some(timeout))
    }
}

impl From<io::Error> for GpuError {
    fn from(error: io::Error) -> Self {
        Self::Process(match error.kind() {
            ErrorKind::WouldBlock => "does not answer: check dmesg for GPU faults".to_owned(),
            ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                "has ended: see the node's log".to_owned()
            }
            _ => format!("cannot be used: {error}"),
        })
    }
}

/// The caller's side. Dropping it kills the process.
pub struct DeviceProcess {
    /// Or its first failure, after which a late answer would be taken for that of the next call.
    socket: Result<Socket, GpuError>,
    child: Option<Child>,
}

impl DeviceProcess {
    /// Starts a program that calls [`serve_device`], and opens the device there. No later call waits longer than `timeout` for it.
    pub fn start(mut command: Command, api: ComputeApi, timeout: Duration) -> Result<Self, GpuError> {
        let (ours, theirs) = UnixStream::pair()?;
        // Its own group: Ctrl-C reaches only the node, which lets requests finish first.
        let child = command.stdin(OwnedFd::from(theirs)).process_group(0).spawn()?;

        // The command holds the other end, which would hide the process's death.
        drop(command);
        let mut process = Self { socket: Ok(Socket(BufReader::new(ours))), child: Some(child) };
        process.with_socket(|socket| socket.set_timeout(OPEN_TIMEOUT))?;
        process.ask::<()>(&api)?;
        process.with_socket(|socket| socket.set_timeout(timeout))?;
        Ok(process)
    }

    fn with_socket<T>(&mut self, work: impl FnOnce(&mut Socket) -> io::Result<T>) -> Result<T, GpuError> {
        let outcome = work(self.socket.as_mut().map_err(|error| error.clone())?);
        outcome.map_err(GpuError::from).inspect_err(|error| self.socket = Err(error.clone()))
    }

    fn tell(&mut self, message: &impl Serialize) -> Result<(), GpuError> {
        self.with_socket(|socket| socket.send(message))
    }

    fn ask<T: DeserializeOwned>(&mut self, message: &impl Serialize) -> Result<T, GpuError> {
        self.tell(message)?;
        self.with_socket(Socket::receive)?
    }
}

impl Drop for DeviceProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        // It may have ended. Inside a driver it may never end, so another thread waits for it.
        let _ = child.kill();
        let _ = Builder::new().name("reaper".to_owned()).spawn(move || child.wait());
    }
}

impl ComputeDevice for DeviceProcess {
    fn allocate(&mut self, bytes: usize) -> Result<DeviceAddress, GpuError> {
        self.ask(&Call::Allocate(bytes))
    }

    fn upload(&mut self, to: DeviceAddress, bytes: &[u8]) -> Result<(), GpuError> {
        self.tell(&Call::Upload(to, Bytes::copy_from_slice(bytes)))
    }

    fn record(&mut self, graph: usize, kernels: Vec<KernelLaunch>) -> Result<(), GpuError> {
        self.tell(&Call::Record(graph, kernels))
    }

    fn launch(&mut self, graph: usize) -> Result<(), GpuError> {
        self.tell(&Call::Launch(graph))
    }

    fn download(&mut self, pieces: Vec<(DeviceAddress, usize)>) -> Result<(), GpuError> {
        self.tell(&Call::Download(pieces))
    }

    fn receive(&mut self) -> Result<Vec<u8>, GpuError> {
        self.ask::<Bytes>(&Call::Receive).map(Vec::from)
    }
}

/// Executes the calls of the [`DeviceProcess`] that has started this process, until that or its own process ends.
pub fn serve_device() -> io::Result<()> {
    let parent = parent_id();
    Builder::new().name("parent".to_owned()).spawn(move || end_with(parent))?;

    let mut socket = Socket(BufReader::new(io::stdin().as_fd().try_clone_to_owned()?.into()));
    let mut device = DriverDevice::open(socket.receive()?);
    socket.send(&device.as_ref().map(drop))?;
    while let Ok(call) = socket.receive() {
        // The first failure is the answer to all later calls.
        let open = device.as_mut().map_err(|error| error.clone());
        let outcome = match call {
            Call::Allocate(bytes) => Ok(socket.send(&open.and_then(|open| open.allocate(bytes)))?),
            Call::Receive => Ok(socket.send(&open.and_then(DriverDevice::receive).map(Bytes::from))?),
            Call::Upload(to, bytes) => open.and_then(|open| open.upload(to, &bytes)),
            Call::Record(graph, kernels) => open.and_then(|open| open.record(graph, kernels)),
            Call::Launch(graph) => open.and_then(|open| open.launch(graph)),
            Call::Download(pieces) => open.and_then(|open| open.download(pieces)),
        };
        device = outcome.and(device);
    }

    Ok(())
}

/// The main thread does not see the end of the socket while it waits for the driver.
#[expect(clippy::disallowed_methods, reason = "this process has no runtime")]
fn end_with(parent: u32) {
    while parent_id() == parent {
        std::thread::sleep(PARENT_CHECK);
    }
    // A driver's handlers for an orderly exit would wait too.
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
}
