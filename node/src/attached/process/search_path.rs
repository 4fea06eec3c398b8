//! The `PATH` of an engine's process.
//!
//! A service has no activated virtual environment, but vLLM and SGLang run tools from theirs, such as `ninja`. Without them,
//! vLLM falls back to slower kernels.

use std::env::{join_paths, split_paths};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

/// Returns the file of a program.
pub(crate) fn find_program(program: &str, path: &OsStr) -> io::Result<PathBuf> {
    let candidates: Vec<PathBuf> = if program.contains('/') {
        vec![program.into()]
    } else {
        split_paths(path).map(|folder| folder.join(program)).collect()
    };

    let Some(found) = candidates.into_iter().find(|candidate| candidate.is_file()) else {
        let text = format!(
            "the program {program} is not found: install it and link it into a directory of the node's PATH ({}), or write \
             its absolute path into the engine's command",
            path.to_string_lossy()
        );
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    };

    Ok(found)
}

/// Returns `path`, preceded by the programs of the Python virtual environment that `program` is in or links to.
///
/// # Errors
/// When there is no such program.
pub(crate) fn search_path(program: &str, path: &OsStr) -> io::Result<OsString> {
    let found = find_program(program, path)?;
    // The interpreter of an environment is a link that leads out of it.
    let files = [found.clone(), found.canonicalize()?];
    let is_in_environment = |folder: &&Path| folder.with_file_name("pyvenv.cfg").is_file();
    let folder = files.iter().filter_map(|file| file.parent()).find(is_in_environment);
    join_paths(folder.map(Path::to_owned).into_iter().chain(split_paths(path))).map_err(io::Error::other)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "programs are real files")]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_engine_finds_the_tools_of_its_virtual_environment() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let root = folder.path().canonicalize()?;
        let own = root.join("venv/bin");
        let system = root.join("bin");
        fs::create_dir_all(&own)?;
        fs::create_dir_all(&system)?;

        for file in [root.join("venv/pyvenv.cfg"), own.join("vllm"), system.join("python3")] {
            fs::write(file, "")?;
        }

        symlink(own.join("vllm"), system.join("vllm"))?;
        symlink(system.join("python3"), own.join("python"))?;

        let folders = |program: &str| {
            search_path(program, system.as_os_str()).map(|path| split_paths(&path).collect::<Vec<_>>())
        };
        assert_eq!(folders("vllm")?, [own.clone(), system.clone()]);
        assert_eq!(folders(&own.join("python").to_string_lossy())?, [own.clone(), system.clone()]);
        assert_eq!(folders("python3")?, std::slice::from_ref(&system));

        let missing = folders("sglang").expect_err("no such program").to_string();
        assert!(missing.contains("sglang is not found: install it"), "{missing}");

        Ok(())
    }
}
