//! A stub of NVML whose calls can fail, return any value, hang or crash: for tests of code that loads NVML.
//!
//! Its behaviour is a JSON file, named by `HELIXFLOW_NVML_STUB`, which is read at each call: a test can change the
//! behaviour of a running process. `script.rs` documents the file. Calls that change a setting are written to a log
//! beside it.
#![expect(unsafe_code, reason = "a C library's interface: pointers that the caller owns")]

mod cuda;
mod events;
mod identity;
mod script;
mod sensors;
mod settings;
