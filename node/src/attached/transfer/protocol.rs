//! The arguments and request members by which vLLM and SGLang transfer a KV cache. Pure.

use std::net::SocketAddr;
use std::time::Duration;

use helixflow_model::ReplicaRole;
use serde_json::{Value, json};

/// SGLang's marker for a request without a transfer. It is compared, and never connected to.
const NO_TRANSFER_HOST: &str = "2.2.2.2";
const PARAMETERS: &str = "kv_transfer_params";

/// An engine's part in transfers.
#[derive(Clone, Copy, Debug)]
pub(in crate::attached) struct Transfer {
    pub(in crate::attached) is_prefill: bool,
    /// SGLang's two calls run at once, and vLLM's in turn.
    pub(in crate::attached) is_sglang: bool,
    pub(in crate::attached) lease: Duration,
    /// The address at which other engines reach this one.
    pub(in crate::attached) address: SocketAddr,
}

impl Transfer {
    pub(in crate::attached) const fn role(self) -> ReplicaRole {
        match self {
            Self { is_prefill: true, .. } => ReplicaRole::Prefill,
            Self { is_sglang: true, .. } => ReplicaRole::DecodeOnly,
            _ => ReplicaRole::Decode,
        }
    }

    pub(in crate::attached) fn arguments(self) -> Vec<String> {
        match self {
            Self { is_sglang: false, .. } => {
                // The node repeats a request whose transfer has failed, and so knows of the failure.
                let config = json!({
                    "kv_connector": "NixlConnector",
                    "kv_role": if self.is_prefill { "kv_producer" } else { "kv_consumer" },
                    "kv_load_failure_policy": "fail",
                    "kv_connector_extra_config": { "kv_lease_duration": self.lease.as_secs() },
                });
                vec!["--kv-transfer-config".to_owned(), config.to_string()]
            }
            Self { is_prefill: false, .. } => vec!["--disaggregation-mode=decode".to_owned()],
            // The bootstrap server listens on the host of the API, which the node calls on loopback.
            _ => vec![
                "--disaggregation-mode=prefill".to_owned(),
                format!("--disaggregation-bootstrap-port={}", self.address.port()),
                "--host=0.0.0.0".to_owned(),
            ],
        }
    }

    pub(in crate::attached) fn variables(self) -> Vec<(String, String)> {
        let (host, port) = (self.address.ip().to_string(), self.address.port().to_string());
        if self.is_sglang {
            return vec![("SGLANG_HOST_IP".to_owned(), host)];
        }
        vec![
            ("VLLM_NIXL_SIDE_CHANNEL_HOST".to_owned(), host),
            ("VLLM_NIXL_SIDE_CHANNEL_PORT".to_owned(), port),
            // NIXL transfers the state of hybrid models only in this layout, which vLLM selects by itself on the CPU alone.
            ("VLLM_SSM_CONV_STATE_LAYOUT".to_owned(), "DS".to_owned()),
        ]
    }

    /// Returns the ticket if it is known before the prompt is computed.
    pub(super) fn early_ticket(self, random: u64) -> Option<Value> {
        self.is_sglang.then(|| json!({ "bootstrap_host": self.address.ip(), "bootstrap_port": self.address.port(), "bootstrap_room": random >> 1 }))
    }
}

/// Returns the members of a health probe for SGLang, which refuses a request without a room.
pub(super) fn probe_ticket() -> Value {
    json!({ "bootstrap_host": NO_TRANSFER_HOST, "bootstrap_room": 0 })
}

/// Turns the body for the decode engine into that for the prefill engine. SGLang samples the first token there.
pub(super) fn prefill_body(body: Value, model: &str, early_ticket: Option<Value>) -> Value {
    let mut body = with_members(body, json!({ "model": model, "stream": false }));
    let unused: &[&str] =
        if early_ticket.is_some() { &[] } else { &["min_tokens", "logprobs", "top_logprobs"] };
    if let Some(members) = body.as_object_mut() {
        members.retain(|name, _| name != "stream_options" && !unused.contains(&name.as_str()));
    }
    let is_chat = body.get("messages").is_some();
    let for_vllm =
        || json!({ "max_tokens": 1, "return_token_ids": is_chat, PARAMETERS: { "do_remote_decode": true } });
    with_members(body, early_ticket.unwrap_or_else(for_vllm))
}

/// Returns the ticket in vLLM's answer. That of a chat has its tokens, since a template may render it differently a moment later.
pub(super) fn read_ticket(mut answer: Value, is_chat: bool) -> Option<Value> {
    let mut ticket =
        answer.get_mut(PARAMETERS).map(Value::take).filter(|ticket| ticket["do_remote_prefill"] == true)?;
    if is_chat {
        ticket["prompt_token_ids"] =
            answer.get_mut("prompt_token_ids").map(Value::take).filter(Value::is_array)?;
    }
    Some(json!({ PARAMETERS: ticket }))
}

pub(super) fn with_members(mut body: Value, more: Value) -> Value {
    if let (Value::Object(members), Value::Object(more)) = (&mut body, more) {
        members.extend(more);
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_roles_of_vllm_keep_the_state_of_hybrid_models_in_the_layout_for_transfers() {
        for is_prefill in [false, true] {
            let transfer = Transfer {
                is_prefill,
                is_sglang: false,
                lease: Duration::ZERO,
                address: ([127, 0, 0, 1], 1).into(),
            };
            assert!(
                transfer.variables().contains(&("VLLM_SSM_CONV_STATE_LAYOUT".to_owned(), "DS".to_owned()))
            );
        }
    }

    #[test]
    fn only_a_whole_ticket_is_read_and_that_of_a_chat_needs_its_tokens() {
        let answer = json!({ PARAMETERS: { "do_remote_prefill": true } });
        assert_eq!(
            [false, true].map(|is_chat| read_ticket(answer.clone(), is_chat)),
            [Some(answer.clone()), None]
        );
        let chat = read_ticket(with_members(answer, json!({ "prompt_token_ids": [7] })), true);
        assert_eq!(chat.unwrap()[PARAMETERS]["prompt_token_ids"], json!([7]));
        for answer in [json!(null), json!({ PARAMETERS: null }), json!({ PARAMETERS: [] })] {
            assert_eq!(read_ticket(answer, true), None);
        }
    }
}
