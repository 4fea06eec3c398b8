//! Notices that Claude Code would start in its auto mode, which cannot work with a cluster.
//!
//! In that mode, Claude Code expects the server to judge whether each action is safe. HelixFlow must not invent such verdicts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use helixflow_env::Env;
use serde_json::Value;

use crate::context::environment::variable;

pub(super) const WARNING: &str = "Claude Code's auto mode does not work with HelixFlow, because its safety checks need a Claude \
                                  model: use --permission-mode with manual, acceptEdits or plan";
const FLAG: &str = "--permission-mode";

/// Returns whether Claude Code's arguments choose the auto mode, or else its settings.
pub(super) fn is_chosen(env: &Env, arguments: &[OsString]) -> bool {
    let mode = mode_in(arguments).or_else(|| settings_files().find_map(|path| default_mode(env, &path)));
    mode.as_deref() == Some("auto")
}

fn mode_in(arguments: &[OsString]) -> Option<String> {
    let mut mode = None;

    let mut words = arguments.iter().filter_map(|argument| argument.to_str());
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some((FLAG, value)) => mode = Some(value),
            None if word == FLAG => mode = words.next(),
            _ => {}
        }
    }

    mode.map(str::to_owned)
}

/// Returns Claude Code's files of settings, in the order of their precedence.
fn settings_files() -> impl Iterator<Item = PathBuf> {
    let in_home = || Some(PathBuf::from(variable("HOME")?).join(".claude"));
    let of_user = variable("CLAUDE_CONFIG_DIR").map(PathBuf::from).or_else(in_home);

    let of_project = [".claude/settings.local.json", ".claude/settings.json"].map(PathBuf::from);
    of_project.into_iter().chain(of_user.map(|folder| folder.join("settings.json")))
}

/// A file that cannot be read chooses no mode. Claude Code reports it.
fn default_mode(env: &Env, path: &Path) -> Option<String> {
    let settings: Value = serde_json::from_slice(&env.disk.read(path).ok()?).ok()?;
    Some(settings["permissions"]["defaultMode"].as_str()?.to_owned())
}
