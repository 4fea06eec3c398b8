//! The script that says how the stub behaves.
//!
//! ```json
//! {
//!   "driver": "570.86.15",
//!   "errors": { "nvmlDeviceGetCount_v2": 999 },
//!   "blocked": ["nvmlInit_v2"], "held": [], "crash": [],
//!   "gpus": [ { "uuid": "GPU-0", "temperature": 91, "errors": { "nvmlDeviceGetTemperatureV": 15 }, "mig": [null] } ]
//! }
//! ```
//!
//! A call with an error returns it. A `blocked` one waits until it is no longer blocked. One that is `held` hangs for
//! good, and so does every later call. One in `crash` aborts the process. All four keys also work for a single GPU.
//! Values that a GPU lacks are those of a healthy GPU.
#![expect(
    clippy::disallowed_methods,
    reason = "the script is on the real disk, and a blocked call really waits"
)]

use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nvml_wrapper_sys::bindings::{nvmlDevice_t, nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT, nvmlReturn_t};
use serde_json::Value;

/// The environment variable with the script's path.
const SCRIPT: &str = "HELIXFLOW_NVML_STUB";
/// How often a blocked call checks whether it still is.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The bits of a handle for the number of an instance; 0 is the GPU itself.
const INSTANCE_BITS: usize = 8;

/// Whether a call hangs for good, and with it every later one.
static IS_HUNG: AtomicBool = AtomicBool::new(false);

/// The current script.
#[derive(Clone)]
pub(crate) struct Script(Arc<Value>);

/// The script that was read last, with its text. The eight GPUs of a machine cause thousands of reads a second.
static LAST_READ: Mutex<Option<(Vec<u8>, Script)>> = Mutex::new(None);

/// A GPU, or a MIG instance of it.
pub(crate) struct Gpu<'s> {
    pub(crate) gpu: &'s Value,
    pub(crate) instance: Option<&'s Value>,
}

fn path() -> PathBuf {
    std::env::var_os(SCRIPT).map(PathBuf::from).unwrap_or_default()
}

/// Returns the path of the log, which has a line for each call that changed a setting.
pub(crate) fn log_path() -> PathBuf {
    path().with_extension("log")
}

/// Records that an event was delivered.
pub(crate) fn record_event(code: u64) {
    record("events", code);
}

/// Records that a wait for events has failed.
pub(crate) fn record_failed_wait(error: nvmlReturn_t) {
    record("failed-waits", error.into());
}

fn record(kind: &str, number: u64) {
    let file = OpenOptions::new().create(true).append(true).open(path().with_extension(kind));
    // An error here makes the test that waits for the record fail.
    let _ = file.and_then(|mut file| writeln!(file, "{number}"));
}

/// Sleeps for a short time, and returns for how long.
pub(crate) fn sleep() -> Duration {
    std::thread::sleep(POLL_INTERVAL);
    POLL_INTERVAL
}

impl Script {
    /// Reads the script. Tests replace the file atomically.
    pub(crate) fn read() -> Self {
        let text = std::fs::read(path()).unwrap_or_default();
        let mut last_read = LAST_READ.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((last_text, script)) = last_read.as_ref()
            && *last_text == text
        {
            return script.clone();
        }

        let script = Self(Arc::new(serde_json::from_slice(&text).unwrap_or_default()));
        *last_read = Some((text, script.clone()));
        script
    }

    pub(crate) fn text<'s>(&'s self, key: &str, default: &'s str) -> &'s str {
        self.0[key].as_str().unwrap_or(default)
    }

    pub(crate) fn gpus(&self) -> &[Value] {
        self.0["gpus"].as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the GPU or instance of a handle.
    pub(crate) fn gpu(&self, handle: nvmlDevice_t) -> Option<Gpu<'_>> {
        let handle = handle.addr();
        let index = handle >> INSTANCE_BITS;
        let instance = handle & ((1 << INSTANCE_BITS) - 1);
        let gpu = self.gpus().get(index.checked_sub(1)?)?;
        let instance = instance.checked_sub(1).map(|index| &gpu["mig"][index]);
        Some(Gpu { gpu, instance })
    }
}

/// Returns the handle of a GPU, or of an instance of it.
pub(crate) fn handle(gpu: usize, instance: Option<usize>) -> nvmlDevice_t {
    let instance = instance.map_or(0, |index| index + 1);
    std::ptr::without_provenance_mut(((gpu + 1) << INSTANCE_BITS) | instance)
}

impl Gpu<'_> {
    /// Returns a value of the instance, or else of the GPU.
    pub(crate) fn number(&self, key: &str, default: i64) -> i64 {
        let own = self.instance.and_then(|instance| instance[key].as_i64());
        own.or_else(|| self.gpu[key].as_i64()).unwrap_or(default)
    }

    pub(crate) fn uuid(&self) -> &str {
        self.instance.unwrap_or(self.gpu)["uuid"].as_str().unwrap_or_default()
    }
}

/// Runs a call that concerns no GPU, as the script says.
pub(crate) fn stub_call(call: &str, answer: impl FnOnce(&Script) -> nvmlReturn_t) -> nvmlReturn_t {
    match inject_faults(call, Script::read(), |script| &script.0) {
        Ok(script) => answer(&script),
        Err(error) => error,
    }
}

/// Runs a call that concerns a GPU, as the script says.
pub(crate) fn stub_gpu_call(
    call: &str,
    device: nvmlDevice_t,
    answer: impl FnOnce(&Gpu<'_>) -> nvmlReturn_t,
) -> nvmlReturn_t {
    stub_call(call, |script| {
        match inject_faults(call, script.clone(), |script| {
            script.gpu(device).map_or(&Value::Null, |gpu| gpu.gpu)
        }) {
            Ok(script) => {
                script.gpu(device).map_or(nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT, |gpu| answer(&gpu))
            }
            Err(error) => error,
        }
    })
}

/// Hangs, crashes or fails if a part of the script says so. Returns the script as it is after any wait.
fn inject_faults(
    call: &str,
    mut script: Script,
    part: impl Fn(&Script) -> &Value,
) -> Result<Script, nvmlReturn_t> {
    let lists_call = |script: &Script, key: &str| {
        part(script)[key].as_array().is_some_and(|calls| calls.iter().any(|named| named == call))
    };

    if lists_call(&script, "crash") {
        std::process::abort();
    }

    if lists_call(&script, "held") {
        IS_HUNG.store(true, Ordering::SeqCst);
    }
    while IS_HUNG.load(Ordering::SeqCst) || lists_call(&script, "blocked") {
        sleep();
        script = Script::read();
    }

    match error(part(&script), call) {
        Some(error) => Err(error),
        None => Ok(script),
    }
}

/// Returns the error that the script has for a call.
pub(crate) fn error(script: &Value, call: &str) -> Option<nvmlReturn_t> {
    script["errors"][call].as_u64().and_then(|code| nvmlReturn_t::try_from(code).ok())
}
