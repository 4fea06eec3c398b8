//! Prefill replicas keep streams even among long prompts, and get no short ones.

use helixflow_chaos::prefill::prefill_study;

#[test]
fn prefill_replicas_pay_for_mixed_prompts_and_not_for_short_ones() {
    let study = prefill_study(120.0, 1).unwrap();
    let pair = |name| {
        [0, 3].map(|size| {
            study.iter().find(|row| (row.workload, row.prefill_replicas) == (name, size)).unwrap()
        })
    };

    let [plain, roles] = pair("mixed");
    assert!(
        roles.time_per_token_p99 < 0.8 * plain.time_per_token_p99 && roles.goodput > plain.goodput,
        "{study:#?}"
    );

    let [plain, roles] = pair("short prompts");
    assert!(roles.separated == 0.0 && roles.goodput < plain.goodput, "{study:#?}");
}
