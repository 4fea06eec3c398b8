//! A cut budget is met and kept through a partition, and its watts go to the model that has the requests.

use helixflow_chaos::power::power_study;

#[test]
fn a_cut_budget_is_kept_and_follows_the_demand() {
    let study = power_study([0.7, 0.2], 120.0, 1).unwrap();
    assert!(
        study.keeps_budget() && study.met_after_s > Some(0.0) && study.goodput > study.goodput_static,
        "{study:#?}"
    );
}
