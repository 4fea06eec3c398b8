//! Runs a number of agents and measures each request. An agent sends its next request only after the answer and a pause.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_client::{Client, ClientError};
use helixflow_env::{Randomness, SeededRandom};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChatInput, ChatRequest, Sampling, TokenizeRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::generator::Generator;
use super::report::{AgentLevel, AgentOptions, AgentReport, Sample};
use super::trace::AgentTrace;
use super::workload::{Part, Turn, Turns, Writer};
use crate::ExperimentProgress;

/// The agents whose conversations are put into the caches at the same time.
const PREFILLS_AT_ONCE: usize = 8;
/// The words with which the tokenizer is measured.
const SAMPLE_WORDS: u32 = 4000;
/// The pause after a failed request, in case the conversation has none.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Why a search has not run.
#[derive(Debug, thiserror::Error)]
pub enum AgentsError {
    /// The first request has failed.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// The first request got no answer in time.
    #[error("the first request got no answer within {0} s: look at `helixflow status`, or raise --timeout")]
    Silent(u32),
    /// The model is too small for the trace.
    #[error("no request of the trace fits into the model's context of {0} tokens")]
    NothingFits(u32),
}

/// The client, options and prompt writer that the agents of one level share.
struct Load {
    client: Client,
    options: AgentOptions,
    writer: Writer,
}

/// The measured time of a level.
#[derive(Clone, Copy)]
struct Window {
    start: Instant,
    end: Instant,
    /// When the open requests are given up. One without a token has then missed its target.
    cutoff: Instant,
}

/// Measures one number of agents after the other until the capacity is found. `report` has the levels so far, also if this is dropped.
///
/// # Errors
/// When the model does not answer a first chat, or is too small for the trace.
pub async fn run_agents(
    client: &Client,
    trace: Option<&AgentTrace>,
    unique: &dyn Randomness,
    report: &mut AgentReport,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<(), AgentsError> {
    let options = report.options.clone();
    let first = timeout(Duration::from_secs(options.timeout.into()), measure_model(client, &options));
    let (context, tokens_per_word) = first.await.map_err(|_| AgentsError::Silent(options.timeout))??;
    let fitting = trace.map(|trace| trace.within(context));
    if let Some((all, fitting)) = trace.zip(fitting.as_ref()) {
        report.skipped_requests = all.requests() - fitting.requests();
        (fitting.requests() > 0).then_some(()).ok_or(AgentsError::NothingFits(context))?;
    }

    report.context = context;
    while let Some(agents) = report.next_level() {
        let seeds = SeededRandom::new(options.seed);
        let turns = (0..agents).map(|agent| match &fitting {
            Some(trace) => trace.turns(agent, agents),
            None => Box::new(Generator::new(seeds.next_u64(), context)),
        });

        let writer = Writer { salt: unique.next_u64(), tokens_per_word };
        let load = Arc::new(Load { client: client.clone(), options: options.clone(), writer });
        let samples = load.run(turns.collect(), on_progress).await;
        report.add(AgentLevel::new(&options, &samples));
    }

    Ok(())
}

/// Returns the model's context and the tokens of a word, once it has answered a chat.
async fn measure_model(client: &Client, options: &AgentOptions) -> Result<(u32, f64), ClientError> {
    let writer = Writer { salt: options.seed, tokens_per_word: 1.0 };
    let load = Load { client: client.clone(), options: options.clone(), writer };
    load.read(&[Part { id: 0, tokens: 4 }], 1, &mut Sample::default(), None).await?;

    let text = writer
        .messages(&[Part { id: 0, tokens: SAMPLE_WORDS }])
        .into_iter()
        .map(|message| message.content)
        .collect();
    let found =
        client.tokenize(TokenizeRequest { model: options.model.clone(), text, ..Default::default() }).await?;
    Ok((found.context, found.ids.len().max(1) as f64 / f64::from(SAMPLE_WORDS)))
}

impl Load {
    async fn run(
        self: Arc<Self>,
        agents: Vec<Turns>,
        on_progress: &mut dyn FnMut(ExperimentProgress),
    ) -> Vec<Vec<Sample>> {
        let options = &self.options;
        let count = agents.len();
        let mut show = |activity: &str, done, steps| {
            on_progress(ExperimentProgress { done, steps, activity: format!("{count} agents, {activity}") });
        };

        let mut prefills = stream::iter(agents).map(|turns| self.prefill(turns)).buffered(PREFILLS_AT_ONCE);
        let mut ready = Vec::new();
        while let Some(turns) = prefills.next().await {
            ready.push(turns);
            show("filling the caches", ready.len(), count);
        }

        let began = Instant::now();
        let seconds = |seconds: u32| Duration::from_secs(seconds.into());
        let start = began + seconds(options.warm_up);
        let end = began + seconds(options.warm_up + options.duration);
        let window = Window {
            start,
            end,
            cutoff: end + Duration::from_millis(u64::from(options.first_token_limit) + 1),
        };

        let mut running = JoinSet::new();
        for (number, turns) in ready.into_iter().enumerate() {
            running.spawn(Arc::clone(&self).converse(turns, number as f64 / count as f64, window));
        }

        for second in 0..options.warm_up + options.duration {
            show("measuring", second as usize, (options.warm_up + options.duration) as usize);
            sleep_until(began + seconds(second + 1)).await;
        }

        running.join_all().await
    }

    /// Puts an agent's conversation so far into the caches. A failure will show in the measured requests.
    async fn prefill(&self, mut turns: Turns) -> Turns {
        if let Some(Turn { prompt, .. }) = turns.next() {
            let limit = Duration::from_secs(self.options.timeout.into());
            drop(timeout(limit, self.read(&prompt, 1, &mut Sample::default(), None)).await);
        }
        turns
    }

    /// Returns the requests that were open in the measured time. The agent begins with a share of its first pause, so that not all send at once.
    async fn converse(self: Arc<Self>, turns: Turns, mut share: f64, window: Window) -> Vec<Sample> {
        let mut samples = Vec::new();
        for Turn { pause, prompt, answer_tokens } in turns {
            let due = Instant::now() + pause.mul_f64(std::mem::replace(&mut share, 1.0));
            if due >= window.end {
                break;
            }

            sleep_until(due).await;
            let mut sample = Sample::default();
            let outcome =
                timeout_at(window.cutoff, self.read(&prompt, answer_tokens, &mut sample, Some(window))).await;
            if sample.tokens == 0 {
                sample.first_token = due.elapsed();
            }

            if let Ok(Err(error)) = outcome {
                sample.failure = Some(
                    error.status().and_then(Reason::of).unwrap_or_else(|| "connection failed".to_owned()),
                );
                sleep(RETRY_PAUSE).await;
            }

            samples.extend((Instant::now() >= window.start).then_some(sample));
        }

        samples
    }

    async fn read(
        &self,
        prompt: &[Part],
        tokens: u32,
        sample: &mut Sample,
        window: Option<Window>,
    ) -> Result<(), ClientError> {
        let request = ChatRequest {
            model: self.options.model.clone(),
            input: Some(ChatInput { messages: self.writer.messages(prompt), ..ChatInput::default() }),
            sampling: Some(Sampling { max_tokens: Some(tokens), ignore_eos: true, ..Sampling::default() }),
            ..ChatRequest::default()
        };

        let sent = Instant::now();
        let mut stream = self.client.chat(request).await?;
        while let Some(event) = stream.next().await? {
            match event {
                Event::Chunk(chunk) if !chunk.token_ids.is_empty() => {
                    let now = Instant::now();
                    let count = chunk.token_ids.len() as u32;

                    if sample.tokens == 0 {
                        sample.first_token = now - sent;
                    }

                    sample.last_token = now - sent;
                    sample.tokens += count;
                    if window.is_some_and(|window| (window.start..window.end).contains(&now)) {
                        sample.measured_tokens += count;
                    }
                }
                Event::End(end) => sample.usage = end.usage.unwrap_or_default(),
                _ => {}
            }
        }

        Ok(())
    }
}
