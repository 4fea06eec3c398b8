//! Runs chat templates in child processes, so that a template that exhausts its stack, memory or time ends only such a process.
//!
//! A process reads lines of JSON: first its template, and then jobs, each of which it answers with one line.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use helixflow_text::{
    ChatError, Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource,
};
use parking_lot::Mutex;
use rustix::process::{DumpableBehavior, Resource, Rlimit, getpriority_process, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::device::DriverProgram;

/// Address space that a process may add to that of its start.
const MAX_MEMORY_BYTES: u64 = 384 << 20;
/// CPU time of one job. Unlike elapsed time, it does not depend on the machine's load.
const MAX_CPU_SECONDS: u64 = 10;
/// Longest wait for a process that uses no CPU time, such as a stopped one.
const IO_TIMEOUT: Duration = Duration::from_secs(120);
/// Size of the longest answer: the longest prompt, with an escape for each of its bytes.
const MAX_ANSWER_BYTES: u64 = 7 * helixflow_text::MAX_TEXT_BYTES as u64;
/// The allocator reserves a gigabyte at its start by default, which the limit would not cover.
const SMALL_ARENAS: (&str, &str) = ("MIMALLOC_ARENA_RESERVE", "32MiB");

static PROGRAM: OnceLock<DriverProgram> = OnceLock::new();

/// Lets `program`, which calls [`serve_template`], run all chat templates from now on. Until then, they run in this process.
pub fn isolate_templates(program: DriverProgram) {
    PROGRAM.get_or_init(|| program);
}

/// Returns whether rendering a chat waits for another process.
pub(super) fn is_isolated() -> bool {
    PROGRAM.get().is_some()
}

/// Returns the runner of a template.
pub(super) fn runner(source: TemplateSource) -> Result<Box<dyn TemplateRunner>, ChatError> {
    let Some(program) = PROGRAM.get() else { return Ok(Box::new(TemplateInterpreter::new(source)?)) };
    let source = line(&source).map_err(unavailable)?;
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
        let (job, niceness) = (line(job).map_err(unavailable)?, getpriority_process(None).unwrap_or(0));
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
    socket: BufReader<UnixStream>,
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
        let mut process = Self { child, socket: BufReader::new(socket), niceness };
        process.socket.get_mut().write_all(source)?;
        Ok(process)
    }

    fn exchange(&mut self, job: &[u8]) -> io::Result<Result<Rendering, ChatError>> {
        self.socket.get_mut().write_all(job)?;
        let mut answer = Vec::new();
        self.socket.by_ref().take(MAX_ANSWER_BYTES).read_until(b'\n', &mut answer)?;
        answer.pop_if(|last| *last == b'\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_slice(&answer)?)
    }
}

impl Drop for TemplateProcess {
    fn drop(&mut self) {
        // Both fail only for a process that is gone.
        let _ = (self.child.kill(), self.child.wait());
    }
}

fn line(value: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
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
    let (mut lines, mut output) = (io::stdin().lines(), io::stdout().lock());
    let Some(source) = lines.next() else { return Ok(()) };
    let template = TemplateInterpreter::new(serde_json::from_str(&source?)?);
    for job in lines {
        allow_cpu_time()?;
        let answer = match (&template, serde_json::from_str(&job?)) {
            (Ok(template), Ok(job)) => line(&template.run(&job)),
            (Ok(_), Err(error)) => line(&Err::<(), _>(ChatError::Failed(error.to_string()))),
            (Err(error), _) => line(&Err::<(), _>(error)),
        };
        output.write_all(&answer?)?;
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

#[expect(clippy::disallowed_methods, reason = "the kernel's view of this process")]
fn address_space() -> io::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmSize:")?.split_whitespace().next()?.parse().ok());
    kib.map(|kib: u64| kib << 10).ok_or_else(|| io::Error::other("/proc/self/status has no VmSize"))
}
