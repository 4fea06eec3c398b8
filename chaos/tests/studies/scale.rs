//! HelixFlow's autoscaler is never worse than the HPA or Knative in both latency and cost.

use helixflow_chaos::route::read_trace;
use helixflow_chaos::scale::{ScaleOptions, StartTimes, scale_study, scale_trace};

const COLD: StartTimes = StartTimes { cold: 60, wake: None };

#[test]
fn sleep_shortens_the_wait_after_a_pause() {
    let line = |second: u32| {
        format!(
            "{{\"timestamp\": {}, \"input_length\": 100, \"output_length\": 10, \"hash_ids\": []}}\n",
            second * 1000
        )
    };

    let trace: String = (0..100).chain(2000..2100).map(line).collect();
    let trace = read_trace(trace.as_bytes(), 1.0).unwrap();
    let [cold, woken] = [None, Some(5)]
        .map(|wake| scale_trace(&trace, StartTimes { wake, ..COLD }).unwrap().rules[0].within_target);
    assert!(cold < 0.75 && woken > 0.95, "{cold} {woken}");
}

#[test]
fn no_peer_has_more_requests_within_target_with_fewer_gpu_hours() {
    let options = ScaleOptions { hours: 2.0, seeds: vec![1], start: COLD, threads: 2 };
    let study = scale_study(&options, &mut |_| {}).unwrap();
    for results in &study {
        let [ours, peak, _, _, oracle] = &results.rules[..] else { panic!("{results:?}") };
        assert!(results.better_in_both.is_empty() && ours.gpu_hours < peak.gpu_hours, "{results:#?}");
        assert!(peak.within_target > 0.99 && oracle.within_target > 0.97, "{results:#?}");
    }

    for workload in ["daily-cycle", "long-prompts"] {
        let results = study.iter().find(|results| results.workload == workload).unwrap();
        assert!(results.rules[0].within_target > 0.99, "{results:#?}");
    }
}

#[test]
fn a_trace_with_calendar_times_a_long_pause_and_an_overlong_prompt_is_replayed() {
    let line = |(second, prompt): (u64, u32)| {
        let timestamp = 1_790_000_000_000 + second * 1000;
        format!(
            r#"{{"timestamp": {timestamp}, "input_length": {prompt}, "output_length": 9, "hash_ids": []}}"#
        )
    };
    let trace = [(0, 100), (1, 9_000_000), (2, 100), (3600, 100)].map(line).join("\n");
    let results = scale_trace(&read_trace(trace.as_bytes(), 1.0).unwrap(), COLD).unwrap();
    let figures: Vec<_> =
        results.rules.iter().map(|result| (result.rule, result.within_target, result.starts)).collect();

    let expected = [
        ("helixflow", 0.5, 1.0),
        ("peak", 0.75, 0.0),
        ("hpa", 0.75, 0.0),
        ("knative", 0.5, 1.0),
        ("oracle", 0.75, 1.0),
    ];
    assert_eq!(figures, expected);
}
