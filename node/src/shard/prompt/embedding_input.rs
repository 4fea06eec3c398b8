//! The input of an embedding or rerank request: checks its bounds, tokenizes its texts, and truncates them on request.

use std::sync::Arc;

use helixflow_engine::TextRefusal;
use helixflow_engine::kv::CacheSalt;
use helixflow_model::{ModelTask, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_text::{EncodeOptions, Tokenizer};
use tonic::Status;

use super::encode_status;
use super::{LONG_TEXTS, SHORT_TEXT};
use crate::backend::RerankTexts;
use crate::backend::text_status;
use crate::shard::text::ModelText;

/// The most texts of a request, and the most tokens of all of them, as in OpenAI's interface. On two cores, a small model computes
/// so many in a minute.
const MAX_TEXTS: usize = 2048;
const MAX_TOKENS: usize = 300_000;
/// The most bytes of a query times the number of documents, since it is tokenized with each: as many as the largest request has.
const MAX_REPEATED_QUERY_BYTES: usize = 8 << 20;

/// The texts of a request: either plain ones or token ids.
pub(crate) struct EmbeddingInput {
    texts: Vec<String>,
    tokens: Vec<v1::TokenIds>,
    /// The query that each text is paired with.
    rerank: Option<v1::RerankQuery>,
    /// The number of tokens to which a text is truncated, if the context is no shorter; `None` refuses a text that is too long.
    truncate_to: Option<usize>,
}

impl EmbeddingInput {
    /// Returns the texts, if the request is for a reranker.
    pub(crate) fn rerank_texts(&self) -> Option<RerankTexts> {
        Some(RerankTexts {
            query: self.rerank.clone()?,
            documents: self.texts.clone(),
            truncate_to: self.truncate_to,
        })
    }

    /// Reads the input of a request.
    pub(crate) fn from_proto(request: v1::ShardEmbedRequest) -> Result<Self, Status> {
        let v1::ShardEmbedRequest { texts, tokens, truncate_prompt_tokens, rerank, .. } = request;
        let count = texts.len() + tokens.len();
        if count == 0 {
            return Err(invalid_argument("input", "the input is empty: send at least one text"));
        }

        if !tokens.is_empty() && (!texts.is_empty() || rerank.is_some()) {
            let text = "the input has both texts and token ids: send one or the other";
            return Err(invalid_argument("input", text));
        }
        if count > MAX_TEXTS {
            let text = format!("the input has {count} texts: send at most {MAX_TEXTS} per request");
            return Err(invalid_argument("input", text));
        }

        let truncate_to = (truncate_prompt_tokens != 0)
            .then(|| usize::try_from(truncate_prompt_tokens).unwrap_or(usize::MAX));
        let input = Self { texts, tokens, rerank, truncate_to };
        if input.repeated_query_bytes() > MAX_REPEATED_QUERY_BYTES {
            let text =
                format!("the query is too long for {count} documents: shorten it, or send fewer documents");
            return Err(invalid_argument("query", text));
        }

        Ok(input)
    }

    /// Returns the task of the model that it needs.
    pub(crate) const fn task(&self) -> ModelTask {
        if self.rerank.is_some() { ModelTask::Rerank } else { ModelTask::Embed }
    }

    /// Returns the token ids of each text. Refuses texts of more tokens than the context has, and too many tokens together.
    pub(crate) async fn tokenize(
        self,
        text: &Arc<ModelText>,
        context: usize,
        tenant: CacheSalt,
    ) -> Result<Vec<Vec<TokenId>>, Status> {
        let bytes = self.texts.iter().map(String::len).sum::<usize>() + self.repeated_query_bytes();
        if bytes <= SHORT_TEXT {
            return self.encode_all(&text.tokenizer, context, &|| true);
        }

        let tokenizer = Arc::clone(&text.tokenizer);
        let work = move |is_wanted: &dyn Fn() -> bool| self.encode_all(&tokenizer, context, is_wanted);
        LONG_TEXTS.run(tenant, bytes, work).await?
    }

    fn repeated_query_bytes(&self) -> usize {
        self.rerank.as_ref().map_or(0, |rerank| rerank.query.len().saturating_mul(self.texts.len()))
    }

    fn encode_all(
        &self,
        tokenizer: &Tokenizer,
        context: usize,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Vec<Vec<TokenId>>, Status> {
        // One token beyond the context is enough to tell that a text is too long.
        let limit = self.truncate_to.map_or(context.saturating_add(1), |tokens| tokens.min(context));
        self.check_room(tokenizer, limit)?;

        let plain = self.texts.iter().enumerate().map(|(index, text)| match &self.rerank {
            Some(rerank) => encode_pair(tokenizer, rerank, text, limit),
            // It would have the tokens that begin and end every text.
            None if text.is_empty() => Err(text_status(&TextRefusal::Empty { text: index })),
            None => tokenizer.encode_input(text, None, Some(limit)).map_err(|error| encode_status(&error)),
        });

        let given = self.tokens.iter().map(|tokens| read_token_ids(tokenizer, &tokens.ids, limit));
        let mut all = Vec::new();
        let mut count = 0;
        for (index, ids) in plain.chain(given).enumerate() {
            let ids: Vec<TokenId> = ids?;
            if ids.len() > context {
                return Err(text_status(&TextRefusal::TooLong { text: index, context }));
            }

            count += ids.len();
            if count > MAX_TOKENS {
                let text =
                    format!("the texts have too many tokens in total: send at most {MAX_TOKENS} per request");
                return Err(invalid_argument("input", text));
            }

            if !is_wanted() {
                return Err(Status::cancelled("the client has left"));
            }

            all.push(ids);
        }

        Ok(all)
    }

    /// Refuses a limit that would leave only the special tokens, and so give all texts the same result.
    fn check_room(&self, tokenizer: &Tokenizer, limit: usize) -> Result<(), Status> {
        if self.truncate_to.is_none() {
            return Ok(());
        }

        let second = self.rerank.as_ref().map(|_| "");
        let special = tokenizer.encode_input("", second, None).map_err(|error| encode_status(&error))?;
        let least = special.len() + 1 + usize::from(second.is_some());
        if limit >= least {
            return Ok(());
        }

        let text =
            format!("truncate_prompt_tokens must be at least {least}, since it includes the special tokens");
        Err(invalid_argument("truncate_prompt_tokens", text))
    }
}

/// Truncates token ids between their special tokens. Refuses ids without those: they are most likely of another vocabulary, and
/// their embedding would be meaningless.
fn read_token_ids(tokenizer: &Tokenizer, ids: &[u32], limit: usize) -> Result<Vec<TokenId>, Status> {
    let ids: Vec<TokenId> = ids.iter().copied().map(TokenId).collect();
    let [before, after] = tokenizer.special_tokens_around_input();
    let Some(text) = ids.strip_prefix(before).and_then(|rest| rest.strip_suffix(after)) else {
        let names: Vec<&str> = before.iter().chain(after).filter_map(|id| tokenizer.text(*id)).collect();
        let text = format!(
            "the token ids lack this model's special tokens ({}), so they seem to be of another vocabulary: send text instead; in \
             LangChain's OpenAIEmbeddings, set check_embedding_ctx_length=False",
            names.join(" and ")
        );
        return Err(invalid_argument("input", text));
    };

    let room = limit.saturating_sub(before.len() + after.len());
    Ok([before, text.get(..room).unwrap_or(text), after].concat())
}

/// Returns at most `limit` tokens of a query and a document. Each is first cut to its own limit, and then the longer one loses its end.
fn encode_pair(
    tokenizer: &Tokenizer,
    rerank: &v1::RerankQuery,
    document: &str,
    limit: usize,
) -> Result<Vec<TokenId>, Status> {
    let encode = |limit| {
        tokenizer.encode_input(&rerank.query, Some(document), limit).map_err(|error| encode_status(&error))
    };
    let own_limits = [rerank.max_tokens_per_query, rerank.max_tokens_per_doc];
    let [max_query, max_document] =
        own_limits.map(|tokens| if tokens == 0 { limit } else { tokens as usize });
    if max_query.min(max_document) >= limit {
        return encode(Some(limit));
    }

    let alone = |text: &str| {
        let options = EncodeOptions { add_special: false, ..EncodeOptions::PROMPT };
        tokenizer.encode(text, options, &|_| true).map_err(|error| encode_status(&error))
    };

    let query = alone(&rerank.query)?;
    let document = alone(document)?;
    cut_pair(&encode(None)?, &query, max_query, &document, max_document, limit).ok_or_else(|| {
        let text =
            "this model's tokenizer cannot truncate a query or a document alone: use truncate_prompt_tokens";
        status(Reason::InvalidParameter, text)
    })
}

/// Truncates the two parts of a pair, each given with its own limit, and keeps the special tokens around them. `None` if the pair does not
/// contain the parts.
fn cut_pair(
    pair: &[TokenId],
    query: &[TokenId],
    max_query: usize,
    document: &[TokenId],
    max_document: usize,
    limit: usize,
) -> Option<Vec<TokenId>> {
    let special = pair.len().checked_sub(query.len() + document.len())?;
    let (before, rest) = (0..=special).find_map(|count| {
        let (before, rest) = pair.split_at_checked(count)?;
        Some((before, rest.strip_prefix(query)?))
    })?;
    let (between, after) = (0..=special).find_map(|count| {
        let (rest, after) = rest.split_at_checked(rest.len().checked_sub(count)?)?;
        Some((rest.strip_suffix(document)?, after))
    })?;

    let room = limit.saturating_sub(special);
    let query_tokens = query.len().min(max_query);
    let document_tokens =
        document.len().min(max_document).min(room.saturating_sub(query_tokens).max(room / 2));
    let query = query.get(..query_tokens.min(room - document_tokens))?;
    Some([before, query, between, document.get(..document_tokens)?, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(text: &str) -> Vec<TokenId> {
        text.bytes().map(|byte| TokenId(byte.into())).collect()
    }

    #[test]
    fn each_part_of_a_pair_is_cut_to_its_own_limit_and_then_the_longer_one_to_the_common_limit() {
        for (max_query, max_document, limit, expected) in [
            (99, 99, 99, "[abcd|uvwxyz]"),
            (99, 2, 99, "[abcd|uv]"),
            (1, 99, 99, "[a|uvwxyz]"),
            (1, 99, 8, "[a|uvwx]"),
            (99, 1, 7, "[abc|u]"),
            (99, 5, 7, "[ab|uv]"),
        ] {
            let cut =
                cut_pair(&ids("[abcd|uvwxyz]"), &ids("abcd"), max_query, &ids("uvwxyz"), max_document, limit);
            assert_eq!(cut, Some(ids(expected)), "{expected}");
        }

        assert_eq!(cut_pair(&ids("[ab|]"), &ids("ab"), 1, &[], 1, 9), Some(ids("[a|]")));
    }

    #[test]
    fn a_query_that_would_be_tokenized_for_too_long_is_refused() {
        let request = |bytes| v1::ShardEmbedRequest {
            texts: vec![String::new(); MAX_TEXTS],
            rerank: Some(v1::RerankQuery { query: "a".repeat(bytes), ..Default::default() }),
            ..Default::default()
        };

        let most = MAX_REPEATED_QUERY_BYTES / MAX_TEXTS;
        assert_eq!(
            [most, most + 1].map(|bytes| EmbeddingInput::from_proto(request(bytes)).is_ok()),
            [true, false]
        );
    }
}
