//! Frames of sample responses, as text.

use std::time::Duration;

use helixflow_proto::v1::StatusResponse;
use ratatui::Terminal;
use ratatui::backend::TestBackend;

use super::*;
use crate::commands::status::samples;
use crate::commands::top::keys::{Action, Scroll};

/// Draws a frame and returns its lines.
fn frame_lines(app: &mut App, size: (u16, u16), now: Instant) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(size.0, size.1)).expect("a terminal");
    terminal.draw(|frame| draw(frame, app, true, now)).expect("drawn");
    let buffer = terminal.backend().buffer();
    let line = |y| (0..size.0).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned();
    (0..size.1).map(line).collect()
}

fn frame_text(wire: StatusResponse, size: (u16, u16)) -> String {
    let now = Instant::now();
    frame_lines(&mut App::new(wire.into(), now), size, now).join("\n")
}

#[test]
fn eighty_columns_show_all_important_facts_of_a_hot_gpu() {
    let text = frame_text(samples::fleet(), (80, 24));
    println!("{text}");

    let row = text.lines().find(|line| line.starts_with("node-2  GPU-5a1c")).expect("the hot GPU");
    for fact in ["hot", "86/94", "-1.0", "1500/1450", "governed", "640/700", "0.4s"] {
        assert!(row.contains(fact), "{fact} in {row:?}");
    }

    for fact in [
        "leader coordinator-1 (eu-1) term 3",
        "from coordinator-2, majority 0.0s ago",
        "41.5 tokens/s",
        "nodes 2/3 live",
        "no-new-shards · requested, software-thermal · missing fan · frozen margin · XID 63 ×1",
        "smollm2-135m-instruct",
        "q quit",
        "[h heat]",
    ] {
        assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(fact), "{fact} in\n{text}");
    }
}

#[test]
fn a_wide_terminal_shows_more_columns() {
    let text = frame_text(samples::fleet(), (140, 40));
    println!("{text}");
    for fact in [
        "cluster demo",
        "SCHEDULING",
        "no-new-shards",
        "SPEED",
        "82%",
        "REQS",
        "3+2",
        "NVIDIA H100 80GB HBM3",
        "GPUS",
    ] {
        assert!(text.contains(fact), "{fact} in\n{text}");
    }
}

#[test]
fn a_band_is_a_word_and_a_colour() {
    let now = Instant::now();
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).expect("a terminal");
    let mut app = App::new(samples::fleet().into(), now);
    for (coloured, expected) in [(true, Some(ratatui::style::Color::Red)), (false, None)] {
        terminal.draw(|frame| draw(frame, &mut app, coloured, now)).expect("drawn");
        let buffer = terminal.backend().buffer();
        let row = (0..24).rfind(|y| buffer[(5, *y)].symbol() == "2").expect("the row of node-2's GPU");
        let cell = &buffer[(20, row)];
        assert_eq!(cell.symbol(), "h");
        assert_eq!(cell.style().fg.filter(|c| *c != ratatui::style::Color::Reset), expected);
    }
}

#[test]
fn after_a_lost_connection_the_last_status_its_age_and_the_error_are_shown() {
    let start = Instant::now();
    let mut app = App::new(samples::fleet().into(), start);
    app.update_failed("no coordinator answers at 127.0.0.1:1".to_owned(), start + Duration::from_secs(3));

    let text = frame_lines(&mut app, (100, 24), start + Duration::from_secs(15)).join("\n");
    let expected = "NO ANSWER for 12s, showing the status of 15s ago: no coordinator answers at 127.0.0.1:1";
    assert!(text.contains(expected), "{text}");
    assert!(text.contains("86/94"), "the last status stays visible: {text}");

    app.update_failed("a word ".repeat(100), start + Duration::from_secs(15));
    let long = frame_lines(&mut app, (80, 24), start + Duration::from_secs(15)).join("\n");
    assert!(long.contains("86/94"), "the last status stays visible beside a long error: {long}");

    app.update_status(samples::fleet().into(), start + Duration::from_secs(16));
    let text = frame_lines(&mut app, (100, 24), start + Duration::from_secs(16)).join("\n");
    assert!(!text.contains("NO ANSWER"), "{text}");
}

#[test]
fn a_lost_node_shows_its_health_and_not_its_last_band() {
    let mut wire = samples::fleet();
    wire.nodes[1].health = "lost".to_owned();
    let text = frame_text(wire, (80, 24));
    assert!(text.contains("0 active   0 queued   0.0 tokens/s"), "nor does it count as work: {text}");
    let row = text.lines().find(|line| line.starts_with("node-2  GPU-5a1c")).expect("its GPU");
    assert!(row.contains("lost") && !row.contains("hot"), "{row}");
}

#[test]
fn failed_and_frozen_sensors_are_marked_in_place_of_their_values() {
    let mut wire = samples::fleet();
    let reading = wire.nodes[1].boards[0].reading.as_mut().expect("a reading");
    reading.core_millicelsius = None;
    reading.missing = vec![helixflow_proto::v1::Sensor::Core.into()];
    reading.frozen = vec![helixflow_proto::v1::Sensor::Memory.into()];

    let text = frame_text(wire, (80, 24));
    assert!(text.contains("?/!") && text.contains("missing core · frozen"), "{text}");
}

#[test]
fn a_critical_problem_is_first_and_a_warning_last() {
    use helixflow_proto::v1::{ClusterProblem, ProblemList, ProblemSeverity};

    let problem = |severity: ProblemSeverity, cause: &str| ClusterProblem {
        severity: severity.into(),
        cause: cause.to_owned(),
        next_step: "look".to_owned(),
        ..Default::default()
    };
    let problems = vec![
        problem(ProblemSeverity::Critical, "m cannot answer: it fits nowhere"),
        problem(ProblemSeverity::Warning, "node-3 is \u{1b}[31mlost"),
    ];

    let mut wire = samples::fleet();
    wire.shortfalls = vec!["it fits nowhere".to_owned()];
    wire.problems = Some(ProblemList { problems });

    let text = frame_text(wire, (80, 40));
    let at = |what: &str| text.find(what).unwrap_or_else(|| panic!("{what} in\n{text}"));
    assert!(at("critical: m cannot") < at("Next step: look") && at("Next step: look") < at("REGION"));
    assert!(at("REPLICA") < at("warning: node-3 is \\u{1b}[31mlost"));
    assert!(!text.contains("not placed"), "the problem has named the shortfall:\n{text}");
}

#[test]
fn a_large_fleet_scrolls_and_shows_the_position() {
    let now = Instant::now();
    let gpus = (0..60).map(|id| samples::cool_gpu(&format!("b{id:02}"), 40_000)).collect();
    let nodes = vec![samples::node(1, "eu-1", gpus, vec![])];
    let mut app = App::new(StatusResponse { nodes, ..samples::fleet() }.into(), now);
    assert!(app.apply(Action::ToggleGpus).is_continue());

    let text = frame_lines(&mut app, (80, 24), now).join("\n");
    assert!(text.contains("1–20 of "), "{text}");
    assert!(app.apply(Action::Scroll(Scroll::Bottom)).is_continue());

    let text = frame_lines(&mut app, (80, 24), now);
    assert!(text.iter().any(|line| line.contains("node-1")), "{text:?}");
    assert!(!text.iter().any(|line| line.starts_with("REGION")), "{text:?}");
}

#[test]
fn every_terminal_size_can_be_drawn() {
    for size in [(1, 1), (3, 2), (10, 4), (20, 5), (40, 10), (79, 24), (400, 3)] {
        frame_text(samples::fleet(), size);
    }
}

#[test]
fn each_node_has_a_row_with_its_host_and_a_cell_for_each_gpu() {
    for width in [80, 100] {
        let text = frame_text(samples::servers(), (width, 40));
        let row = text.lines().find(|line| line.starts_with("node-16")).expect("the last node");
        assert!(row.contains("gpu-s") && row.ends_with("50*  51*  52*  53*  54   55   56*  57"), "{text}");
        assert!(text.contains("120 more GPUs"), "{text}");
    }
}
