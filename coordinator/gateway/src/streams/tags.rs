//! Resume tags: with the tag of its last chunk, a client proves to any coordinator which tokens a stream has sent.
//!
//! A tag is an HMAC over everything that the next tokens depend on, and over the tokens so far. Its key is in the replicated state.

use helixflow_policy::state::StreamKey;
use helixflow_proto::v1::{StreamStart, TokenChunk, TokenIds};
use prost::Message;
use ring::{digest, hmac};

use crate::dispatch::client_request::ClientRequest;

/// The hash of a request and of the first message of its stream.
pub(crate) struct StreamDigest(digest::Digest);

impl StreamDigest {
    pub(crate) fn of(request: &ClientRequest, start: &StreamStart) -> Self {
        let mut hash = digest::Context::new(&digest::SHA256);
        let request_bytes = request.message.encode_to_vec();
        for part in [
            request.context.tenant.as_str().as_bytes(),
            request.target.model.as_str().as_bytes(),
            start.model_version.as_bytes(),
            start.numerics_class.as_bytes(),
            &start.prompt_hash,
            &request_bytes,
        ] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }

        Self(hash.finish())
    }

    /// Whether a tag proves that the stream has sent these tokens of a choice.
    pub(crate) fn is_proven(&self, keys: &[StreamKey], choice: u32, tokens: &[u32], tag: &[u8]) -> bool {
        let start = self.0.as_ref().iter().copied().chain(choice.to_le_bytes());
        let data: Vec<u8> = start.chain(tokens.iter().flat_map(|token| token.to_le_bytes())).collect();
        keys.iter().any(|key| hmac::verify(&hmac_key(key), &data, tag).is_ok())
    }
}

fn hmac_key(key: &StreamKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &key.secret.0)
}

/// Makes the tags of one stream.
pub(crate) struct StreamTags(Vec<hmac::Context>);

impl StreamTags {
    /// Begins after the tokens that each choice has sent.
    pub(crate) fn new(key: &StreamKey, stream: &StreamDigest, sent: &[TokenIds]) -> Self {
        let key = hmac_key(key);
        let context = |(choice, sent): (u32, &TokenIds)| {
            let mut context = hmac::Context::with_key(&key);
            context.update(stream.0.as_ref());
            context.update(&choice.to_le_bytes());
            sent.ids.iter().for_each(|token| context.update(&token.to_le_bytes()));
            context
        };
        Self((0..).zip(sent).map(context).collect())
    }

    /// Adds the tag of the next chunk.
    pub(crate) fn add_to(&mut self, chunk: &mut TokenChunk) {
        if let Some(context) = self.0.get_mut(chunk.choice as usize) {
            chunk.token_ids.iter().for_each(|token| context.update(&token.to_le_bytes()));
            chunk.tag = context.clone().sign().as_ref().to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::Epoch;
    use helixflow_policy::state::{ClusterState, Command, StreamSecret};

    use super::*;

    fn digest(tenant: &str) -> StreamDigest {
        let request = ClientRequest::fixture(tenant);
        StreamDigest::of(&request, &StreamStart::default())
    }

    /// The keys of a cluster that has added these.
    fn keys(secrets: &[u8]) -> Vec<StreamKey> {
        let mut state = ClusterState::default();
        let cluster = helixflow_model::ClusterId::new("alpha").expect("a valid name");
        let incarnation = helixflow_model::Incarnation(1);
        state.apply(1, Command::Bootstrap { cluster, incarnation });

        for secret in secrets {
            let after = if state.stream_keys().is_empty() { Epoch(0) } else { state.epoch() };
            state.apply(
                state.epoch().0 + 1,
                Command::AddStreamKey { secret: StreamSecret([*secret; 32]), after },
            );
        }

        state.stream_keys().to_vec()
    }

    #[test]
    fn a_tag_proves_the_tokens_to_its_tenant_until_the_third_next_key() {
        let mut tags = StreamTags::new(&keys(&[1])[0], &digest("t"), &[TokenIds { ids: vec![3] }]);
        let mut chunk = TokenChunk { token_ids: vec![4, 5], ..Default::default() };
        tags.add_to(&mut chunk);

        let is_proven =
            |secrets: &[u8], tenant| digest(tenant).is_proven(&keys(secrets), 0, &[3, 4, 5], &chunk.tag);
        assert!(is_proven(&[1], "t") && is_proven(&[1, 2, 3], "t"));
        assert!(!is_proven(&[1], "other") && !is_proven(&[1, 2, 3, 4], "t"));
    }
}
