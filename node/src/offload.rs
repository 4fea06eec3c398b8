//! Moves work on large inputs off the threads that serve streams. While one of those computes, its other streams get neither tokens nor
//! heartbeats, and their gateways count them as lost.

use std::future::pending;
use std::panic::resume_unwind;

use serde_json::Value;
use tokio::task::{JoinError, spawn_blocking};

/// Up to this many bytes are hashed, parsed or serialized faster than another thread is woken.
const SMALL_BYTES: usize = 32 << 10;

/// Does work whose time grows with an input of this many bytes. The caller's admission bounds the number of jobs.
pub(crate) async fn offload<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes <= SMALL_BYTES {
        return work();
    }

    #[expect(clippy::disallowed_methods, reason = "engines are not simulated")]
    match spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and drops the caller too.
        Err(Err(_)) => pending().await,
    }
}

/// Estimates the length of a value as JSON, without reading its texts.
pub(crate) fn json_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(json_bytes).sum(),
        Value::Object(members) => members.iter().map(|(name, value)| name.len() + json_bytes(value)).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => size_of::<u64>(),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_a_large_input_leaves_the_thread_of_its_caller() {
        let chat = |image: usize| json!({ "messages": [{ "content": [{ "url": "A".repeat(image) }] }] });
        for (body, leaves) in [(chat(100), false), (chat(1 << 20), true), (json!([vec![7; 10_000]]), true)] {
            let worker = offload(json_bytes(&body), || thread::current().id()).await;
            assert_eq!(worker != thread::current().id(), leaves);
        }
    }
}
