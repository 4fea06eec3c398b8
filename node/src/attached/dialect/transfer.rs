//! The arguments and request members by which vLLM and SGLang transfer a KV cache. Pure.

use std::net::SocketAddr;
use std::time::Duration;

use helixflow_model::ReplicaRole;
use serde_json::{Value, json};

/// SGLang's marker for a request without a transfer. It is compared, and never connected to.
const NO_TRANSFER_HOST: &str = "2.2.2.2";
pub(super) const CONNECTOR_FLAG: &str = "--kv-transfer-config";
pub(super) const PARAMETERS: &str = "kv_transfer_params";

/// The way in which an engine transfers a KV cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferProtocol {
    /// vLLM's: the call to the prefill engine ends with a ticket, which expires.
    Nixl,
    /// SGLang's: both calls run at once, and the decode engine computes no prompt itself.
    Bootstrap,
}

/// An engine's part in transfers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) is_prefill: bool,
    pub(crate) protocol: TransferProtocol,
    pub(crate) lease: Duration,
    pub(crate) may_sleep: bool,
    /// The address at which other engines reach this one.
    pub(crate) address: SocketAddr,
}

impl Transfer {
    pub(crate) const fn role(self) -> ReplicaRole {
        match self {
            Self { is_prefill: true, .. } => ReplicaRole::Prefill,
            _ if self.always_needs_ticket() => ReplicaRole::DecodeOnly,
            _ => ReplicaRole::Decode,
        }
    }

    /// Returns whether each call to the decode engine needs a ticket of its own.
    pub(crate) const fn always_needs_ticket(self) -> bool {
        matches!(self.protocol, TransferProtocol::Bootstrap)
    }

    /// Returns the time after which a ticket expires, if it does.
    pub(crate) fn expiry(self) -> Option<Duration> {
        (self.protocol == TransferProtocol::Nixl).then_some(self.lease)
    }

    /// Returns the configuration of vLLM's connector.
    pub(super) fn connector(self) -> Value {
        // The node repeats a request whose transfer has failed, and so knows of the failure.
        let mut config = json!({
            "kv_connector": "NixlConnector",
            "kv_role": if self.is_prefill { "kv_producer" } else { "kv_consumer" },
            "kv_load_failure_policy": "fail",
            "kv_connector_extra_config": { "kv_lease_duration": self.lease.as_secs() },
        });

        // NIXL registers its memory once. Sleep gives the KV cache other pages, which RDMA would not follow, but keeps a host buffer.
        if self.may_sleep {
            config["kv_buffer_device"] = json!("cpu");
        }

        config
    }

    pub(crate) fn arguments(self) -> Vec<String> {
        match self {
            Self { protocol: TransferProtocol::Nixl, .. } => {
                vec![CONNECTOR_FLAG.to_owned(), self.connector().to_string()]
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

    pub(crate) fn variables(self) -> Vec<(String, String)> {
        let host = self.address.ip().to_string();
        let port = self.address.port().to_string();
        if self.protocol == TransferProtocol::Bootstrap {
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
    pub(crate) fn early_ticket(self, random: u64) -> Option<Value> {
        (self.protocol == TransferProtocol::Bootstrap).then(|| json!({ "bootstrap_host": self.address.ip(), "bootstrap_port": self.address.port(), "bootstrap_room": random >> 1 }))
    }
}

/// Returns the members of a health probe for an engine that always needs a ticket.
pub(crate) fn probe_ticket() -> Value {
    json!({ "bootstrap_host": NO_TRANSFER_HOST, "bootstrap_room": 0 })
}

/// Turns the body for the decode engine into that for the prefill engine. SGLang samples the first token there.
pub(crate) fn prefill_body(body: Value, model: &str, early_ticket: Option<Value>) -> Value {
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
pub(crate) fn read_ticket(mut answer: Value, is_chat: bool) -> Option<Value> {
    let mut ticket =
        answer.get_mut(PARAMETERS).map(Value::take).filter(|ticket| ticket["do_remote_prefill"] == true)?;
    if is_chat {
        ticket["prompt_token_ids"] =
            answer.get_mut("prompt_token_ids").map(Value::take).filter(Value::is_array)?;
    }

    Some(json!({ PARAMETERS: ticket }))
}

pub(crate) fn with_members(mut body: Value, more: Value) -> Value {
    if let Value::Object(members) = &mut body
        && let Value::Object(more) = more
    {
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
                protocol: TransferProtocol::Nixl,
                lease: Duration::ZERO,
                may_sleep: false,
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
