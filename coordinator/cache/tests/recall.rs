//! Recall tests of the in-memory semantic cache against a plain search over floats, with and without quantization. Prints recall,
//! memory and times; only the first two are asserted.
//!
//! The embeddings are synthetic: 384 dimensions, and topics of fifty questions each, so that every question has close rivals.
#![expect(clippy::disallowed_methods, reason = "it measures real time and memory")]

use std::error::Error;
use std::time::{Duration, Instant};

use helixflow_base::TenantId;
use helixflow_cache::{CachedAnswer, Question, SemanticCache, SemanticCacheConfig};
use helixflow_env::{Env, Randomness, SeededRandom};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const DIMENSIONS: usize = 384;
/// The numbers of entries, and the lookups among each: in `make test`, and in `make verify-answer-cache`.
const SIZES: [(&[usize], usize); 2] = [(&[2_000], 200), (&[10_000, 100_000], 1_000)];

fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut lanes = [0.0; 16];
    for (a, b) in a.as_chunks::<16>().0.iter().zip(b.as_chunks::<16>().0) {
        (0..16).for_each(|lane| lanes[lane] += a[lane] * b[lane]);
    }
    lanes.iter().sum()
}

fn normalised(vector: &[f32]) -> Vec<f32> {
    let length = dot(vector, vector).sqrt();
    vector.iter().map(|value| value / length).collect()
}

/// Returns a vector of length 1 with about this similarity to another.
fn near(other: &[f32], similarity: f32, random: &SeededRandom) -> Vec<f32> {
    let uniform = || (random.next_u64() >> 40) as f32 / (1 << 24) as f32 - 0.5;
    let noise = normalised(&[(); DIMENSIONS].map(|()| uniform() + uniform() + uniform()));
    let rest = (1.0 - similarity * similarity).sqrt();
    normalised(
        &other.iter().zip(noise).map(|(value, noise)| similarity * value + rest * noise).collect::<Vec<_>>(),
    )
}

fn resident_bytes() -> Result<usize> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    Ok(kib.ok_or("no RssAnon")?.parse::<usize>()? << 10)
}

fn percentiles(mut times: Vec<Duration>) -> [Duration; 2] {
    times.sort();
    [50, 99].map(|percent| times[times.len() * percent / 100])
}

fn question(id: usize, embedding: &[f32]) -> Question {
    Question { tenant: TenantId::default(), scope: 0, id: id as u64, embedding: embedding.to_vec() }
}

/// Returns a cache whose answers are the numbers of the entries, with the memory that the process has gained.
async fn fill(entries: &[Vec<f32>], quantization: bool) -> Result<(SemanticCache, usize)> {
    let config = serde_json::json!({ "embedding_model": "e", "threshold": 0.01, "max_mib": 4096, "quantization": quantization });
    let config: SemanticCacheConfig = serde_json::from_value(config)?;
    let cache = SemanticCache::open(&config, Env::simulated(1).disk.as_ref())?;
    let before = resident_bytes()?;

    for (number, entry) in entries.iter().enumerate() {
        let answer = CachedAnswer { text: number.to_string(), expires_unix_ms: 1, ..CachedAnswer::default() };
        cache.insert(question(number, entry), answer).await?;
    }

    Ok((cache, resident_bytes()?.saturating_sub(before)))
}

#[tokio::test]
async fn the_cache_finds_what_a_plain_search_finds_and_quantization_halves_the_memory() -> Result<()> {
    let (counts, lookups) =
        SIZES[usize::from(std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|full| full == "1"))];

    // Nothing is freed until the end, so that the next cache's memory is new to the process.
    let mut measured = Vec::new();
    for count in counts {
        measured.push(measure(*count, lookups).await?);
    }

    Ok(())
}

/// Fills two caches and compares their lookups with a plain search. Returns the embeddings and the caches.
#[expect(clippy::print_stderr, reason = "times and resident memory are reported, not asserted")]
async fn measure(count: usize, lookups: usize) -> Result<(Vec<Vec<f32>>, [SemanticCache; 2])> {
    let random = SeededRandom::new(1);
    let field = |_| near(&[0.0; DIMENSIONS], 0.0, &random);
    let pick = |all: &[Vec<f32>], similarity| {
        near(&all[random.next_u64() as usize % all.len()], similarity, &random)
    };

    let fields: Vec<_> = (0..20).map(field).collect();
    let topics: Vec<_> = (0..count / 50).map(|_| pick(&fields, 0.6)).collect();
    let entries: Vec<_> = (0..count).map(|_| pick(&topics, 0.9)).collect();
    let caches = [("quantized", fill(&entries, true).await?), ("float", fill(&entries, false).await?)];

    let mut times = [(); 3].map(|()| Vec::new());
    let mut found = [0; 2];
    for _ in 0..lookups {
        let asked = question(0, &pick(&entries, 0.95));
        let began = Instant::now();
        let scores = entries.iter().map(|entry| dot(entry, &asked.embedding)).enumerate();
        let nearest = scores.max_by(|a, b| a.1.total_cmp(&b.1)).ok_or("no entries")?.0.to_string();
        times[2].push(began.elapsed());

        for (place, (_, (cache, _))) in caches.iter().enumerate() {
            let began = Instant::now();
            let answer = cache.find(&asked, 0).await?;
            times[place].push(began.elapsed());
            found[place] += usize::from(answer.is_some_and(|answer| answer.text == nearest));
        }
    }

    let times = times.map(percentiles);
    eprintln!("{count} entries, {lookups} lookups; plain search: median and p99 {:.2?}", times[2]);
    for (((name, (cache, bytes)), found), times) in caches.iter().zip(found).zip(times) {
        let counted = cache.memory_bytes();
        eprintln!(
            "{name}: {found} found, median and p99 {times:.2?}, {bytes} bytes resident, {counted} counted"
        );
        assert!(found * 100 >= lookups * 99, "{name}: {found} of {lookups}");
    }

    let caches = caches.map(|(_, (cache, _))| cache);
    let [quantized, plain] = caches.each_ref().map(SemanticCache::memory_bytes);
    assert!(quantized * 2 < plain, "{quantized} and {plain} bytes");

    Ok((entries, caches))
}
