//! Compares the engine with a plain simulation of every single step and sequence.

use proptest::prelude::*;

use super::*;

const SPEC: EngineSpec = EngineSpec {
    sequences: 4,
    rows: 24,
    prefill_rows: 8,
    queue: 6,
    pages: 30,
    page_positions: 4,
    step: StepTime {
        generating: Vec::new(),
        weights: 0.008,
        prompt_row: 0.001,
        prompt_position: 0.000_01,
        context_position: 0.000_02,
    },
};

fn spec() -> EngineSpec {
    let step = StepTime { generating: StepTime::linear(0.010, 0.002, 4), ..SPEC.step };
    EngineSpec { step, ..SPEC }
}

fn open_requests(engine: &SimulatedEngine) -> usize {
    engine.active() + engine.queue.len()
}

/// A sequence of the plain simulation, with its computed prompt tokens and its generated tokens.
#[derive(Clone, Debug)]
struct PlainSequence {
    request: SimulatedRequest,
    computed: u32,
    generated: u32,
    first: f64,
}

/// Runs requests (in order of arrival) to completion, one step at a time.
fn run_plain(spec: &EngineSpec, requests: &[SimulatedRequest], speed: f64) -> (Vec<CompletedRequest>, usize) {
    let mut now = 0.0;
    let mut next = 0;
    let mut refused = 0;

    let mut waiting = VecDeque::new();
    let mut batch = Vec::<PlainSequence>::new();
    let mut completed = Vec::new();
    loop {
        while let Some(request) = requests.get(next).filter(|request| request.arrival <= now) {
            next += 1;
            if waiting.len() < spec.queue && pages(spec, request) <= spec.pages {
                waiting.push_back(*request);
            } else {
                refused += 1;
            }
        }

        while let Some(request) = waiting.front() {
            let reserved: u32 = batch.iter().map(|sequence| pages(spec, &sequence.request)).sum();
            if batch.len() >= spec.sequences || reserved + pages(spec, request) > spec.pages {
                break;
            }
            batch.push(PlainSequence { request: *request, computed: 0, generated: 0, first: 0.0 });
            waiting.pop_front();
        }

        if batch.is_empty() {
            let Some(request) = requests.get(next) else { return (completed, refused) };
            now = request.arrival;
            continue;
        }

        let spans = plain_spans(spec, &batch);
        let work = plain_time(spec, &batch, &spans);
        // Requests that arrive during the step are queued after it, in order of arrival.
        now += work / speed;

        for (sequence, rows) in batch.iter_mut().zip(&spans) {
            if sequence.computed == sequence.request.prompt {
                sequence.generated += 1;
            } else {
                sequence.computed += rows;
                if sequence.computed == sequence.request.prompt {
                    sequence.generated = 1;
                    sequence.first = now;
                }
            }
        }

        let (finished, rest): (Vec<PlainSequence>, Vec<PlainSequence>) =
            batch.into_iter().partition(|sequence| sequence.generated >= sequence.request.answer);
        completed.extend(finished.into_iter().map(|sequence| CompletedRequest {
            request: sequence.request,
            first_token: sequence.first,
            last_token: now,
        }));

        batch = rest;
    }
}

fn plain_spans(spec: &EngineSpec, batch: &[PlainSequence]) -> Vec<u32> {
    let generating = batch.iter().filter(|sequence| sequence.computed == sequence.request.prompt).count();
    let mut rows_left = spec.rows - generating;
    if generating > 0 {
        rows_left = rows_left.min(spec.prefill_rows);
    }

    let mut rows_left = rows_left as u32;
    let rows = |sequence: &PlainSequence| {
        let pending = sequence.request.prompt - sequence.computed;
        let rows = pending.min(rows_left);
        rows_left -= rows;
        if pending == 0 { 1 } else { rows }
    };
    batch.iter().map(rows).collect()
}

fn plain_time(spec: &EngineSpec, batch: &[PlainSequence], spans: &[u32]) -> f64 {
    let mut time = 0.0;
    let mut generating = 0;
    for (sequence, rows) in batch.iter().zip(spans) {
        if sequence.computed == sequence.request.prompt {
            generating += 1;
            time += spec.step.context_position * f64::from(sequence.request.prompt + sequence.generated);
        } else {
            let positions = (0..*rows).map(|row| f64::from(sequence.computed + row + 1));
            time += positions.map(|at| spec.step.prompt_row + spec.step.prompt_position * at).sum::<f64>();
        }
    }

    time + spec.step.generating[generating]
}

/// Runs requests on the engine, which is advanced every `tick` seconds.
fn run_engine(
    spec: &EngineSpec,
    requests: &[SimulatedRequest],
    speed: f64,
    tick: f64,
) -> (Vec<CompletedRequest>, usize) {
    let mut engine = SimulatedEngine::new(spec, 0.0);
    let mut completed = Vec::new();
    let mut refused = 0;
    let mut now = 0.0;
    for request in requests {
        while now + tick < request.arrival {
            now += tick;
            engine.advance(spec, now, speed, &mut |done| completed.push(done));
        }

        now = request.arrival;
        engine.advance(spec, now, speed, &mut |done| completed.push(done));
        refused += usize::from(!engine.submit(spec, *request));
    }

    while open_requests(&engine) > 0 {
        now += tick;
        engine.advance(spec, now, speed, &mut |done| completed.push(done));
    }

    (completed, refused)
}

fn sorted(mut completed: Vec<CompletedRequest>) -> Vec<(f64, f64, f64)> {
    completed.sort_by(|left, right| left.request.arrival.total_cmp(&right.request.arrival));
    completed.into_iter().map(|done| (done.request.arrival, done.first_token, done.last_token)).collect()
}

proptest! {
    #[test]
    fn the_engine_matches_a_simulation_of_every_step(
        drawn in prop::collection::vec((0.0f64..0.4, 2u32..60, 1u32..40), 1..40),
        speed in 0.3f64..1.0,
        tick in 0.003f64..2.0,
    ) {
        // No request is refused: that would depend on when the queue is looked at.
        let spec = EngineSpec { queue: 1000, ..spec() };
        let mut now = 0.0;
        let requests: Vec<SimulatedRequest> = drawn.into_iter().map(|(gap, prompt, answer)| {
            now += gap;
            SimulatedRequest { arrival: now, prompt, answer, ..Default::default() }
        }).collect();

        let (plain, refused) = run_plain(&spec, &requests, speed);
        let (simulated, also_refused) = run_engine(&spec, &requests, speed, tick);
        prop_assert_eq!(refused, also_refused);

        let plain = sorted(plain);
        let simulated = sorted(simulated);
        prop_assert_eq!(plain.len(), simulated.len());

        for (expected, actual) in plain.into_iter().zip(simulated) {
            prop_assert!((expected.1 - actual.1).abs() < 1e-6 && (expected.2 - actual.2).abs() < 1e-6, "{expected:?} {actual:?}");
        }
    }

    #[test]
    fn every_request_completes_is_open_or_is_refused_and_every_page_is_freed(
        drawn in prop::collection::vec((0.0f64..0.05, 2u32..60, 1u32..40), 1..80),
    ) {
        let spec = spec();
        let mut engine = SimulatedEngine::new(&spec, 0.0);
        let mut completed = 0;
        let mut refused = 0;
        let mut tokens = 0;
        let mut now = 0.0;

        for (n, (gap, prompt, answer)) in drawn.iter().enumerate() {
            now += gap;
            engine.advance(&spec, now, 0.8, &mut |done| { completed += 1;
            tokens += u64::from(done.request.answer); });
            refused += usize::from(!engine.submit(&spec, SimulatedRequest { arrival: now, prompt: *prompt, answer: *answer, ..Default::default() }));
            prop_assert_eq!(completed + refused + open_requests(&engine), n + 1);
        }

        engine.advance(&spec, now + 1e4, 0.8, &mut |done| { completed += 1;
        tokens += u64::from(done.request.answer); });
        prop_assert_eq!((completed + refused, open_requests(&engine)), (drawn.len(), 0));
        prop_assert_eq!((engine.tokens(), engine.load(&spec).kv_pages_free, engine.context), (tokens, spec.pages, 0));
    }
}

#[test]
fn a_slower_clock_stretches_all_times_equally() {
    let request = SimulatedRequest { arrival: 0.0, prompt: 20, answer: 30, ..Default::default() };
    let alone = |speed| run_engine(&spec(), &[request], speed, 0.1).0[0];
    let fast = alone(1.0);
    let slow = alone(0.5);
    assert!(
        (slow.first_token / fast.first_token - 2.0).abs() < 1e-9
            && (slow.last_token / fast.last_token - 2.0).abs() < 1e-9
    );
}

#[test]
fn nothing_progresses_while_the_gpu_is_off() {
    let spec = spec();
    let mut completed = 0;
    let mut engine = SimulatedEngine::new(&spec, 0.0);
    engine.submit(&spec, SimulatedRequest { arrival: 0.0, prompt: 4, answer: 4, ..Default::default() });
    engine.advance(&spec, 100.0, 0.0, &mut |_| completed += 1);
    assert_eq!((completed, open_requests(&engine), engine.take_activity().busy), (0, 1, 0.0));

    engine.advance(&spec, 200.0, 1.0, &mut |_| completed += 1);
    assert_eq!((completed, open_requests(&engine)), (1, 0));
}

#[test]
fn generating_waits_for_memory_and_computing_prompts_does_not() {
    let activity = |prompt, answer| {
        let spec = spec();
        let mut engine = SimulatedEngine::new(&spec, 0.0);
        assert!(
            engine.submit(&spec, SimulatedRequest { arrival: 0.0, prompt, answer, ..Default::default() })
        );

        engine.advance(&spec, 0.04, 1.0, &mut |_| {});
        engine.take_activity()
    };

    let generating = activity(2, 20);
    let prompting = activity(100, 2);
    assert!((generating.busy - 1.0).abs() < 1e-9 && (prompting.busy - 1.0).abs() < 1e-9);
    assert!(generating.memory_wait > 0.6 && prompting.memory_wait < 0.4, "{generating:?} {prompting:?}");
}
