//! Reads a stream as a client does, and checks that it has no gaps and no duplicates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, TokenStream};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, Sampling, Usage};

use crate::cluster::TestCluster;
use crate::stream_hold::HeldStreams;

/// What a client has read.
#[derive(Debug, Default, PartialEq)]
pub struct Answer {
    /// The tokens of each choice.
    pub tokens: BTreeMap<u32, Vec<u32>>,
    /// The text of each choice.
    pub texts: BTreeMap<u32, String>,
    /// The reason and the stop string of each choice.
    pub ends: BTreeMap<u32, (i32, String)>,
    /// The length of the prompt.
    pub prompt_tokens: usize,
    /// The number of tokens that the cluster has counted.
    pub generated: u32,
}

impl Answer {
    /// Reads a whole stream. `after_chunk` gets what has been read after each chunk, and the replica that began.
    ///
    /// # Errors
    /// When the stream fails, repeats something or leaves something out.
    pub async fn read(
        client: &Client,
        request: GenerateRequest,
        after_chunk: impl FnMut(&Self, u64),
    ) -> Result<(Self, u32)> {
        let (answer, usage) = Self::read_from(&mut client.generate(request).await?, after_chunk).await?;
        Ok((answer, usage.replayed_tokens))
    }

    /// The same for a request that has been sent, with all of its usage.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_from(
        stream: &mut TokenStream,
        mut after_chunk: impl FnMut(&Self, u64),
    ) -> Result<(Self, Usage)> {
        let mut answer = Self::default();
        let mut replica = 0;
        let mut usage = Usage::default();
        while let Some(event) = stream.next().await? {
            match event {
                Event::Start(start) => {
                    answer.prompt_tokens = start.prompt_tokens as usize;
                    replica = start.replica;
                }
                Event::Chunk(chunk) => {
                    let tokens = answer.tokens.entry(chunk.choice).or_default();
                    ensure!(
                        chunk.token_ids.is_empty() || chunk.index as usize == tokens.len(),
                        "a hole or a repetition"
                    );

                    tokens.extend(chunk.token_ids);
                    let text = answer.texts.entry(chunk.choice).or_default();
                    ensure!(chunk.text_offset == text.len() as u64, "a hole or a repetition in the text");

                    text.push_str(&chunk.text);
                    after_chunk(&answer, replica);
                }
                Event::ChoiceEnd(end) => {
                    ensure!(answer.ends.insert(end.choice, (end.reason, end.stop)).is_none(), "two ends");
                }
                Event::End(end) => {
                    usage = end.usage.context("usage")?;
                    answer.generated = usage.generated_tokens;
                }
            }
        }

        Ok((answer, usage))
    }

    /// Asks the default model for short texts until it is stopped. Returns how many were read.
    ///
    /// # Errors
    /// When a request fails.
    pub async fn read_many(client: Client, stop: Arc<AtomicBool>) -> Result<usize> {
        let request = GenerateRequest {
            model: "smollm2-135m-instruct".to_owned(),
            prompt: Some(Prompt::Text("Once upon a time".to_owned())),
            sampling: Some(Sampling { max_tokens: Some(16), ..Default::default() }),
            ..Default::default()
        };

        let mut done = 0;
        while !stop.load(Ordering::Relaxed) {
            Self::read(&client, request.clone(), |_, _| ()).await.context("a request")?;
            done += 1;
            tokio::time::sleep(crate::think_time()).await;
        }

        Ok(done)
    }

    /// Returns the number of tokens of all choices so far.
    #[must_use]
    pub fn token_count(&self) -> usize {
        self.tokens.values().map(Vec::len).sum()
    }
}

/// Checks that a client reads the same answer again when the node that generates it is killed.
///
/// # Errors
/// When a stream fails, or the answers differ.
pub async fn survives_the_death_of_its_node(
    cluster: &TestCluster,
    client: &Client,
    request: GenerateRequest,
) -> Result<()> {
    let (expected, _) = Answer::read(client, request.clone(), |_, _| ()).await?;
    let held = HeldStreams::after(cluster, 10)?;
    let mut killed = None;
    let reading = Answer::read(client, request, |answer, _| {
        if killed.is_none() && answer.token_count() >= 10 {
            killed = Some(held.kill_node());
        }
    });

    let (answer, replayed) = reading.await?;
    killed.context("no node was killed")??;
    ensure!(answer == expected, "{answer:?} differs from {expected:?}");
    ensure!(replayed >= 10, "only {replayed} tokens were computed again");

    Ok(())
}
