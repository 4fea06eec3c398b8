//! The hash by which a gateway checks that the next replica of a stream has the same prompt.

use ring::digest::{SHA256, digest};

use super::encoded::EncodedPrompt;
use crate::offload::offload;

/// A hash that is computed once the engine has the request, since that of a long prompt takes milliseconds.
pub(crate) enum PromptHash {
    /// The hash of a chat that the engine renders.
    Known(Vec<u8>),
    /// SHA-256 of the token ids as little-endian integers.
    Of(Vec<[u8; 4]>),
}

impl PromptHash {
    pub(crate) fn new(prompt: &EncodedPrompt) -> Self {
        match &prompt.engine_chat {
            Some(chat) => Self::Known(chat.hash.clone()),
            None => Self::Of(prompt.tokens.iter().map(|token| token.0.to_le_bytes()).collect()),
        }
    }

    pub(crate) async fn compute(self) -> Vec<u8> {
        match self {
            Self::Known(hash) => hash,
            Self::Of(ids) => {
                let bytes = ids.into_flattened();
                offload(bytes.len(), move || digest(&SHA256, &bytes).as_ref().to_vec()).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::TokenId;

    use super::*;

    #[tokio::test]
    async fn short_and_long_prompts_have_the_hash_that_earlier_releases_compute() {
        for length in [1, 100_000] {
            let hash = PromptHash::new(&vec![TokenId(0x0102); length].into()).compute().await;
            assert_eq!(hash, digest(&SHA256, &[2, 1, 0, 0].repeat(length)).as_ref());
        }
    }
}
