//! Embedding requests: tokenizes the texts and streams the embeddings back.

use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt, once, try_unfold};
use helixflow_engine::TextRefusal;
use helixflow_model::{HEARTBEAT_INTERVAL, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_text::{EncodeError, EncodeOptions};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::backend::{RunningRequest, text_status};
use super::prompt::{LONG_TEXTS, SHORT_TEXT, encode_status};
use super::text::ModelText;

/// The most texts of a request, and the most tokens of all of them, as in OpenAI's interface. On two cores, a small model computes
/// so many in a minute.
const MAX_TEXTS: usize = 2048;
const MAX_TOKENS: usize = 300_000;
/// The most embeddings of a message: a megabyte with the longest known ones.
const MAX_EMBEDDINGS_PER_MESSAGE: usize = 64;

/// Messages with embeddings.
pub(crate) type EmbeddingStream = BoxStream<'static, Result<v1::ShardEmbedResponse, Status>>;

/// The texts of a request.
pub(crate) enum Texts {
    /// As they are.
    Plain(Vec<String>),
    /// As token ids.
    Tokens(Vec<Vec<TokenId>>),
}

impl Texts {
    /// Reads the texts of a request, of which it has one kind.
    pub(crate) fn from_proto(texts: Vec<String>, tokens: Vec<v1::TokenIds>) -> Result<Self, Status> {
        let count = texts.len() + tokens.len();
        if count == 0 {
            return Err(invalid_argument("input", "the input is empty: send at least one text"));
        }
        if !texts.is_empty() && !tokens.is_empty() {
            return Err(invalid_argument(
                "input",
                "the input has both texts and token ids: send one or the other",
            ));
        }
        if count > MAX_TEXTS {
            let text = format!("the input has {count} texts: send at most {MAX_TEXTS} per request");
            return Err(invalid_argument("input", text));
        }
        let ids = |tokens: v1::TokenIds| tokens.ids.into_iter().map(TokenId).collect();
        Ok(if texts.is_empty() {
            Self::Tokens(tokens.into_iter().map(ids).collect())
        } else {
            Self::Plain(texts)
        })
    }

    /// Returns the token ids of each text. Refuses texts of more tokens than the context has, and too many tokens together.
    pub(crate) async fn tokenize(
        self,
        text: &Arc<ModelText>,
        context: usize,
    ) -> Result<Vec<Vec<TokenId>>, Status> {
        let tokens = match self {
            Self::Tokens(tokens) => tokens,
            Self::Plain(texts) => {
                let bytes = texts.iter().map(String::len).sum();
                if bytes <= SHORT_TEXT {
                    encode(&texts, text, context, &|| true)?
                } else {
                    let text = Arc::clone(text);
                    let work = move |is_wanted: &dyn Fn() -> bool| encode(&texts, &text, context, is_wanted);
                    LONG_TEXTS.run(bytes, work).await??
                }
            }
        };
        let count = count_tokens(&tokens);
        if count > MAX_TOKENS {
            let text =
                format!("the texts have {count} tokens in total: send at most {MAX_TOKENS} per request");
            return Err(invalid_argument("input", text));
        }
        Ok(tokens)
    }
}

pub(super) fn count_tokens(texts: &[Vec<TokenId>]) -> usize {
    texts.iter().map(Vec::len).sum()
}

fn encode(
    texts: &[String],
    model_text: &ModelText,
    context: usize,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Vec<Vec<TokenId>>, Status> {
    let encode = |(index, text): (usize, &String)| {
        if text.is_empty() {
            // It would have the tokens that begin and end every text.
            return Err(text_status(&TextRefusal::Empty { text: index }));
        }
        let proceed = |tokens| tokens <= context && is_wanted();
        model_text.tokenizer.encode(text, EncodeOptions::PROMPT, &proceed).map_err(|error| match error {
            EncodeError::Stopped(_) => text_status(&TextRefusal::TooLong { text: index, context }),
            error => encode_status(&error),
        })
    };
    texts.iter().enumerate().map(encode).collect()
}

/// What is left of a request.
struct Rest {
    embeddings: mpsc::Receiver<Result<Vec<f32>, Status>>,
    /// Texts without an embedding so far.
    texts: usize,
    deadline: Option<Instant>,
    /// Dropping it cancels the request.
    _request: RunningRequest,
}

impl Rest {
    /// Returns the next message, which is empty if nothing has been computed for a while; `None` at the end.
    async fn next(&mut self) -> Result<Option<v1::ShardEmbedResponse>, Status> {
        if self.texts == 0 {
            return Ok(None);
        }
        let heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        let until = self.deadline.map_or(heartbeat, |deadline| deadline.min(heartbeat));
        let mut arrived = Vec::new();
        match timeout_at(until, self.embeddings.recv_many(&mut arrived, MAX_EMBEDDINGS_PER_MESSAGE)).await {
            Ok(0) => {
                return Err(status(
                    Reason::NoReplica,
                    "the engine has stopped; send the request to another replica",
                ));
            }
            Err(_) if until < heartbeat => {
                let text = "the deadline passed before all embeddings were computed";
                return Err(status(Reason::DeadlineExceeded, text));
            }
            Ok(_) | Err(_) => {}
        }
        self.texts -= arrived.len();
        let embedding = |values: Result<_, Status>| Ok::<_, Status>(v1::Embedding { values: values? });
        let embeddings = arrived.into_iter().map(embedding).collect::<Result<_, _>>()?;
        Ok(Some(v1::ShardEmbedResponse { start: None, embeddings }))
    }
}

/// Returns the messages of a request: `start`, and then the embeddings of as many texts.
pub(super) fn messages(
    start: v1::EmbedStart,
    texts: usize,
    embeddings: mpsc::Receiver<Result<Vec<f32>, Status>>,
    deadline: Option<Instant>,
    request: RunningRequest,
) -> EmbeddingStream {
    let first = v1::ShardEmbedResponse { start: Some(start), embeddings: Vec::new() };
    let rest = try_unfold(Rest { embeddings, texts, deadline, _request: request }, |mut rest| async {
        Ok(rest.next().await?.map(|message| (message, rest)))
    });
    once(async { Ok(first) }).chain(rest).boxed()
}
