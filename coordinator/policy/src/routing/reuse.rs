//! Finds the parts of a prompt that earlier requests have had, for the forecast of capacity. Evictions do not matter here.

use std::cmp::Reverse;

use helixflow_model::PromptPrefix;

use super::KnownPrefix;
use crate::capacity::{PromptReuse, ReusedPart};

impl KnownPrefix<'_> {
    /// Returns how the prompt relates to earlier ones. The memory must not have the prompt itself yet.
    pub fn reuse(self) -> PromptReuse {
        let Some((memory, prompt, now)) = self.0 else { return PromptReuse::default() };

        let with_pause = |PromptPrefix { hash, tokens }| {
            let pause = memory.users(hash, now).map(|(_, idle)| idle).min()?;
            Some(ReusedPart { tokens, pause })
        };

        let previous_turn = prompt.earlier_prompts().find_map(with_pause);
        let mut prefixes: Vec<ReusedPart> =
            prompt.fixed().filter_map(with_pause).chain(previous_turn).collect();
        prefixes.sort_by_key(|prefix| Reverse(prefix.tokens));

        // A use of a prefix is a use of all shorter ones, so the pauses only fall towards the beginning of the prompt.
        let mut parts: Vec<ReusedPart> = Vec::new();
        for prefix in prefixes {
            match parts.last_mut() {
                Some(longer) if longer.pause <= prefix.pause => {}
                Some(longer) => {
                    longer.tokens -= prefix.tokens;
                    parts.push(prefix);
                }
                None => parts.push(prefix),
            }
        }

        // A client that has rewritten its history is still known by its session key, or by the longer half of its prompt.
        let of_session = || with_pause(PromptPrefix { hash: prompt.affinity_key()?, tokens: 0 });
        let of_beginning =
            || prompt.fixed().rev().find_map(with_pause).filter(|prefix| prefix.tokens > prompt.tokens() / 2);
        let turn_pause = previous_turn.or_else(of_session).or_else(of_beginning).map(|turn| turn.pause);

        PromptReuse { tokens: prompt.tokens(), parts, turn_pause }
    }
}
