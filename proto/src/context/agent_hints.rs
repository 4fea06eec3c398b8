//! The headers in which coding agents describe the purpose of a request.

use http::HeaderMap;
use serde_json::Value;

use super::Priority;

/// Claude Code sends these two with `CLAUDE_CODE_GATEWAY_HINT_HEADERS=1`.
const CLAUDE_CLASS: &str = "x-claude-code-request-class";
const CLAUDE_COMPACTION: &str = "x-claude-code-compaction";
/// A JSON object.
const CODEX_METADATA: &str = "x-codex-turn-metadata";

/// Returns the low priority for background work, such as titles and memories. A compaction never is: its task stands still until it ends.
pub(super) fn priority(headers: &HeaderMap) -> Option<Priority> {
    let is_auxiliary = headers.get(CLAUDE_CLASS).is_some_and(|class| class == "auxiliary")
        && !headers.contains_key(CLAUDE_COMPACTION);
    let codex = headers.get(CODEX_METADATA).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
    (is_auxiliary || codex.as_ref().is_some_and(is_codex_background)).then_some(Priority::Low)
}

fn is_codex_background(metadata: &Value) -> bool {
    match metadata["request_kind"].as_str() {
        Some("compaction") => false,
        Some("memory" | "prewarm") => true,
        _ => metadata["thread_source"] == "memory_consolidation",
    }
}
