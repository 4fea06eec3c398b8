//! Runs chat templates in child processes, so that a template that exhausts its stack, memory or time ends only such a process.
//!
//! A process reads its template and then jobs, and answers each job. Each message is its length and its MessagePack, which copies long
//! texts as they are.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use helixflow_text::{
    ChatError, Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource,
};
use parking_lot::Mutex;
use procfs::process::Process;
use rustix::process::{DumpableBehavior, Resource, Rlimit, getpriority_process, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::device::DriverProgram;

/// Address space that a process may add to that of its start.
const MAX_MEMORY_BYTES: u64 = 384 << 20;
/// CPU time of one job. Unlike elapsed time, it does not depend on the machine's load.
const MAX_CPU_SECONDS: u64 = 10;
/// Longest wait for a process that uses no CPU time, such as a stopped one.
const IO_TIMEOUT: Duration = Duration::from_secs(120);
/// Size of the longest answer: the longest prompt, with a mark after each of its bytes.
const MAX_ANSWER_BYTES: u64 = 7 * helixflow_text::MAX_TEXT_BYTES as u64;
/// The allocator reserves a gigabyte at its start by default, which the limit would not cover.
const SMALL_ARENAS: (&str, &str) = ("MIMALLOC_ARENA_RESERVE", "32MiB");

static PROGRAM: OnceLock<DriverProgram> = OnceLock::new();

/// Lets `program`, which calls [`serve_template`], run all chat templates from now on. Until then, they run in this process.
pub fn isolate_templates(program: DriverProgram) {
    PROGRAM.get_or_init(|| program);
}

/// Returns whether rendering a chat waits for another process.
pub(crate) fn is_isolated() -> bool {
    PROGRAM.get().is_some()
}

/// Returns the runner of a template.
pub(crate) fn runner(source: TemplateSource) -> Result<Box<dyn TemplateRunner>, ChatError> {
    let Some(program) = PROGRAM.get() else { return Ok(Box::new(TemplateInterpreter::new(source)?)) };
    let source = frame(&source).map_err(unavailable)?;
    Ok(Box::new(ProcessPool { program, source, idle: Mutex::default() }))
}

/// The processes of one template. There are as many as threads of each priority have used it at a time.
struct ProcessPool {
    program: &'static DriverProgram,
    source: Vec<u8>,
    idle: Mutex<Vec<TemplateProcess>>,
}

impl TemplateRunner for ProcessPool {
    fn run(&self, job: &TemplateJob<'_>) -> Result<Rendering, ChatError> {
        let job = frame(job).map_err(unavailable)?;
        let niceness = getpriority_process(None).unwrap_or(0);
        let mut process = match self.take_idle(niceness) {
            Some(process) => process,
            None => TemplateProcess::start(self.program, &self.source, niceness).map_err(unavailable)?,
        };

        let answer = process.exchange(&job).map_err(|error| {
            tracing::debug!(%error, status = ?process.child.try_wait(), "template process failed");
            ChatError::Aborted
        })?;
        self.idle.lock().push(process);
        answer
    }
}

impl ProcessPool {
    fn take_idle(&self, niceness: i32) -> Option<TemplateProcess> {
        let mut idle = self.idle.lock();
        idle.retain_mut(|process| matches!(process.child.try_wait(), Ok(None)));
        let index = idle.iter().rposition(|process| process.niceness == niceness)?;
        Some(idle.remove(index))
    }
}

struct TemplateProcess {
    child: Child,
    socket: UnixStream,
    /// Inherited from the thread that started it.
    niceness: i32,
}

impl TemplateProcess {
    fn start(program: &DriverProgram, source: &[u8], niceness: i32) -> io::Result<Self> {
        let (socket, other) = UnixStream::pair()?;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.set_write_timeout(Some(IO_TIMEOUT))?;

        let child = Command::new(&program.path)
            .args(&program.arguments)
            .envs(program.environment.iter().cloned())
            .envs([SMALL_ARENAS, ("RUST_BACKTRACE", "0")])
            .stdin(OwnedFd::from(other.try_clone()?))
            .stdout(OwnedFd::from(other))
            // A panic may quote a prompt.
            .stderr(Stdio::null())
            // Ctrl-C reaches only the node, which still finishes its requests.
            .process_group(0)
            .spawn()?;
        let mut process = Self { child, socket, niceness };
        process.socket.write_all(source)?;
        Ok(process)
    }

    fn exchange(&mut self, job: &[u8]) -> io::Result<Result<Rendering, ChatError>> {
        self.socket.write_all(job)?;
        let answer = read_frame(&mut self.socket, MAX_ANSWER_BYTES)?;
        rmp_serde::from_slice(&answer).map_err(io::Error::other)
    }
}

impl Drop for TemplateProcess {
    fn drop(&mut self) {
        // Both fail only for a process that is gone.
        let _ = (self.child.kill(), self.child.wait());
    }
}

fn frame(value: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    // Measuring reads no text, whereas a growing vector would copy it several times.
    let mut length = ByteCount(0);
    rmp_serde::encode::write_named(&mut length, value).map_err(io::Error::other)?;

    let mut frame = Vec::with_capacity(size_of::<u64>() + length.0);
    frame.extend((length.0 as u64).to_le_bytes());
    rmp_serde::encode::write_named(&mut frame, value).map_err(io::Error::other)?;
    Ok(frame)
}

struct ByteCount(usize);

impl Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn read_frame(socket: &mut impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<u64>()];
    socket.read_exact(&mut length)?;
    let length = Some(u64::from_le_bytes(length)).filter(|length| *length <= limit);
    let mut frame =
        vec![0; length.and_then(|length| usize::try_from(length).ok()).ok_or(io::ErrorKind::InvalidData)?];
    socket.read_exact(&mut frame)?;
    Ok(frame)
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of `map_err`")]
fn unavailable(error: io::Error) -> ChatError {
    ChatError::Unavailable(error.to_string())
}

/// Runs one template for the parent process, until that closes standard input.
pub fn serve_template() -> io::Result<()> {
    // A core dump would hold prompts.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    set_limit(Resource::As, address_space()? + MAX_MEMORY_BYTES)?;
    allow_cpu_time()?;

    // Standard output itself would be flushed at each line of a prompt.
    let mut socket = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    let next = || match read_frame(&mut io::stdin(), MAX_MEMORY_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        frame => frame.map(Some),
    };

    let Some(source) = next()? else { return Ok(()) };
    let template = TemplateInterpreter::new(rmp_serde::from_slice(&source).map_err(io::Error::other)?);
    while let Some(job) = next()? {
        allow_cpu_time()?;

        let answer = match (&template, rmp_serde::from_slice(&job)) {
            (Ok(template), Ok(job)) => frame(&template.run(&job)),
            (Ok(_), Err(error)) => frame(&Err::<(), _>(ChatError::Failed(error.to_string()))),
            (Err(error), _) => frame(&Err::<(), _>(error)),
        };
        socket.write_all(&answer?)?;
    }

    Ok(())
}

/// Lets the kernel end this process after [`MAX_CPU_SECONDS`] from now.
fn allow_cpu_time() -> io::Result<()> {
    let used = clock_gettime(ClockId::ProcessCPUTime).tv_sec.unsigned_abs();
    set_limit(Resource::Cpu, used + 1 + MAX_CPU_SECONDS)
}

fn set_limit(resource: Resource, limit: u64) -> io::Result<()> {
    let maximum = getrlimit(resource).maximum;
    Ok(setrlimit(resource, Rlimit { current: Some(limit.min(maximum.unwrap_or(limit))), maximum })?)
}

fn address_space() -> io::Result<u64> {
    let stat = Process::myself().and_then(|process| process.stat());
    Ok(stat.map_err(io::Error::other)?.vsize)
}
