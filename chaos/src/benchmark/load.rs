//! Open-loop load generator: sends requests at random times and measures each from its scheduled time, which avoids
//! coordinated omission.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helixflow_client::{Client, ClientError};
use helixflow_env::{Randomness, SeededRandom};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::BenchmarkReport;
use super::energy::measure_power;
use super::measurement::{BenchmarkOptions, MeasuredAnswer, Outcome, PARTS};
use crate::ExperimentProgress;

/// The words of the prompts.
pub(super) const WORDS: [&str; 32] = [
    "apple", "river", "stone", "cloud", "paper", "green", "seven", "light", "north", "table", "music",
    "horse", "glass", "bread", "storm", "clock", "ocean", "smile", "wheel", "tiger", "piano", "lemon",
    "candle", "garden", "winter", "silver", "bridge", "forest", "mirror", "rocket", "island", "letter",
];
/// More requests than this are never open at the same time: the others count as failed.
const MAX_OPEN: usize = 10_000;

/// What all requests share.
struct Shared {
    client: Client,
    options: BenchmarkOptions,
    /// When the measured time begins.
    start: Instant,
    /// The tokens that arrived in each part of the measured time, those of unmeasured requests too.
    tokens: [AtomicU64; PARTS],
}

/// Sends the requests and waits for all measured answers. Others arrive meanwhile, so that the load stays the same. `unique` makes prompts that
/// no cache knows from an earlier run.
///
/// # Errors
/// When the cluster does not answer a first request in time.
pub async fn run_benchmark(
    client: &Client,
    options: &BenchmarkOptions,
    unique: &dyn Randomness,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<BenchmarkReport, ClientError> {
    let random = SeededRandom::new(options.seed);
    let first = GenerateRequest { sampling: Some(sampling(1)), ..request(options, &random, unique) };
    let limit = Duration::from_secs(options.timeout.into());
    timeout(limit, read(client, first, Instant::now(), |_, _| {})).await.map_err(|_| {
        let text = format!(
            "the first request got no answer within {limit:?}: look at `helixflow status`, or raise --timeout"
        );
        let status = Box::new(status(Reason::DeadlineExceeded, text));
        ClientError::Call { status, endpoint: String::new(), attempts: 1 }
    })??;

    let start = Instant::now() + Duration::from_secs(options.warm_up.into());
    let shared = Arc::new(Shared {
        client: client.clone(),
        options: options.clone(),
        start,
        tokens: Default::default(),
    });
    let power = measure_power(client, &options.model, start, Duration::from_secs(options.duration.into()));
    let (outcomes, watts) = tokio::join!(send_all(&shared, &random, unique, on_progress), Box::pin(power));
    let tokens = shared.tokens.each_ref().map(|tokens| tokens.load(Relaxed));
    Ok(BenchmarkReport::new(options.clone(), outcomes, tokens).with_energy(watts, tokens))
}

async fn send_all(
    shared: &Arc<Shared>,
    random: &SeededRandom,
    unique: &dyn Randomness,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Vec<Outcome> {
    let options = &shared.options;
    let began = shared.start - Duration::from_secs(options.warm_up.into());
    let warm_up = f64::from(options.warm_up);
    let steps = options.warm_up as usize + options.duration as usize;
    let mut open = JoinSet::new();

    let mut outcomes = Vec::new();
    let mut awaited = 0;
    let mut at = next_arrival(0.0, options.rate, random);
    'arrivals: while at < steps as f64 || awaited > 0 {
        let due = began + Duration::from_secs_f64(at);
        let request = request(options, random, unique);

        while let Some(outcome) = next_finished(&mut open, due).await {
            awaited -= outcome.iter().len();
            outcomes.extend(outcome);
            if at >= steps as f64 && awaited == 0 {
                break 'arrivals;
            }
        }

        let activity = "requests are sent".to_owned();
        on_progress(ExperimentProgress { done: steps.min(at as usize), steps, activity });

        let is_measured = at >= warm_up && at < steps as f64;
        if open.len() < MAX_OPEN {
            awaited += usize::from(is_measured);
            let shared = Arc::clone(shared);
            open.spawn(async move { Some(shared.measure(request, due).await).filter(|_| is_measured) });
        } else if is_measured {
            outcomes.push(Err(format!("not sent, because {MAX_OPEN} requests were open")));
        }

        at = next_arrival(at, options.rate, random);
    }

    outcomes
}

/// Waits for the next request that ends, and returns its outcome if it is measured; `None` once `due` has come.
async fn next_finished(open: &mut JoinSet<Option<Outcome>>, due: Instant) -> Option<Option<Outcome>> {
    if open.is_empty() {
        sleep_until(due).await;
    }
    let finished = timeout_at(due, open.join_next()).await.ok()??;
    Some(finished.ok().flatten())
}

impl Shared {
    async fn measure(&self, request: GenerateRequest, due: Instant) -> Outcome {
        let count = |now: Instant, tokens: u32| {
            let since = now.checked_duration_since(self.start).map(|since| since.as_secs_f64());
            let part = since.map(|since| since / f64::from(self.options.duration) * PARTS as f64);
            if let Some(part) = part.and_then(|part| self.tokens.get(part as usize)) {
                part.fetch_add(tokens.into(), Relaxed);
            }
        };

        let limit = Duration::from_secs(self.options.timeout.into());
        match timeout(limit, read(&self.client, request, due, count)).await {
            Ok(Ok(answer)) if answer.tokens > 0 => Ok(answer),
            Ok(Ok(_)) => Err("the answer has no tokens".to_owned()),
            Ok(Err(error)) => {
                Err(error.status().and_then(Reason::of).unwrap_or_else(|| "connection failed".to_owned()))
            }
            Err(_) => Err(format!("no complete answer within {limit:?}")),
        }
    }
}

/// Draws when the next request of a Poisson process arrives.
fn next_arrival(at: f64, rate: f64, random: &SeededRandom) -> f64 {
    // Never 0, which has no logarithm.
    let unit = ((random.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64;
    at - unit.ln() / rate
}

fn sampling(tokens: u32) -> Sampling {
    Sampling { max_tokens: Some(tokens), ignore_eos: true, ..Sampling::default() }
}

fn request(options: &BenchmarkOptions, random: &SeededRandom, unique: &dyn Randomness) -> GenerateRequest {
    let word = |_| WORDS[random.next_u64() as usize % WORDS.len()];
    let words: Vec<&str> = (0..options.prompt_words).map(word).collect();
    GenerateRequest {
        model: options.model.clone(),
        prompt: Some(Prompt::Text(format!("{:x} {}", unique.next_u64(), words.join(" ")))),
        sampling: Some(sampling(options.answer_tokens)),
        seed: Some(random.next_u64()),
        ..GenerateRequest::default()
    }
}

/// Reads an answer. `count` gets the number of tokens that have arrived.
async fn read(
    client: &Client,
    request: GenerateRequest,
    due: Instant,
    count: impl Fn(Instant, u32),
) -> Result<MeasuredAnswer, ClientError> {
    let millis = |now: Instant| now.saturating_duration_since(due).as_secs_f64() * 1000.0;
    let mut answer = MeasuredAnswer::default();
    let mut last = 0.0;
    let mut stream = client.generate(request).await?;
    while let Some(event) = stream.next().await? {
        match event {
            Event::Chunk(chunk) if !chunk.token_ids.is_empty() => {
                let now = Instant::now();
                let tokens = u32::try_from(chunk.token_ids.len()).unwrap_or(u32::MAX);
                count(now, tokens);
                last = millis(now);
                if answer.tokens == 0 {
                    answer.first_token = last;
                }

                answer.tokens = answer.tokens.saturating_add(tokens);
            }
            Event::End(end) => answer.prompt_tokens = end.usage.unwrap_or_default().prompt_tokens,
            _ => {}
        }
    }

    answer.total = millis(Instant::now());
    answer.per_token = (last - answer.first_token) / f64::from(answer.tokens.max(2) - 1);
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use helixflow_client::ClientOptions;
    use helixflow_env::Env;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_request_has_the_time_limit_of_all_others() {
        let env = Env::simulated(1);
        let address = "127.0.0.1:1".to_owned();
        let _silent = env.network.bind(address.parse().unwrap()).await.unwrap();
        let client = Client::new(&env, &[address], ClientOptions::default()).unwrap();
        let options = BenchmarkOptions { timeout: 1, ..crate::benchmark::report::tests::options() };
        let error = run_benchmark(&client, &options, env.random.as_ref(), &mut |_| {}).await.unwrap_err();
        assert!(error.to_string().contains("within 1s"), "{error}");
    }

    #[test]
    fn requests_arrive_at_the_wanted_rate_and_a_seed_repeats_them() {
        let arrivals = |seed| {
            let random = SeededRandom::new(seed);
            let mut at = 0.0;
            std::iter::repeat_with(|| {
                at = next_arrival(at, 5.0, &random);
                at
            })
            .take_while(|at| *at < 1000.0)
            .collect::<Vec<_>>()
        };
        assert!((4800..5200).contains(&arrivals(1).len()), "{}", arrivals(1).len());
        assert!(arrivals(1) == arrivals(1) && arrivals(1) != arrivals(2));
    }
}
