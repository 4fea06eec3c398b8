//! The scheduling priority (nice value) of compute threads.

/// Their nice value (19 is the lowest priority), so that Raft and telemetry come first on a busy machine.
const NICENESS: i32 = 10;

/// Gives the calling thread the priority of the engine, for good. The threads that it starts inherit it.
pub fn lower_priority() {
    // On Linux, `None` means the calling thread. The work can be done with any priority.
    let _ = rustix::process::setpriority_process(None, NICENESS);
}
