//! The machine's processes, from `/proc`.
#![expect(clippy::disallowed_methods, reason = "reads the system's list of processes")]

use std::fs;

/// Returns the id of each process with that of its parent.
pub(crate) fn parents() -> Vec<(i32, i32)> {
    let parent = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The name of a program may have spaces and parentheses.
        Some((pid, stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(parent).collect()
}

/// Returns a process and its descendants.
pub(crate) fn tree(root: i32) -> Vec<i32> {
    let mut all = parents();
    let mut open = vec![root];
    let mut found = Vec::new();
    while let Some(pid) = open.pop() {
        open.extend(all.extract_if(.., |(_, parent)| *parent == pid).map(|(child, _)| child));
        found.push(pid);
    }

    found
}

/// Returns whether a process is stopped by a signal. One that a profiler or a debugger holds is not.
pub(crate) fn is_stopped(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}

/// Returns the bytes that a process and its descendants have read, plus their resident memory, which shows mapped files.
pub(crate) fn loaded_bytes(root: i32) -> u64 {
    let mut sum = 0_u64;
    for pid in tree(root) {
        let [io, status] = ["io", "status"]
            .map(|file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default());
        let counts = [field(&io, "rchar:"), field(&io, "read_bytes:"), field(&status, "VmRSS:") << 10];
        sum = counts.into_iter().fold(sum, u64::saturating_add);
    }

    sum
}

fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}
