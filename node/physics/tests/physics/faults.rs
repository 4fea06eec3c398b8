//! Tests of fault injection: each fault has its effect, which ends when the fault is cleared.

use helixflow_model::{ClockReasons, FaultEvent, SensorValue};
use helixflow_physics::{BoardFault, BoardModel, H100_SXM, MI300X, SensorReadError, Work};

use crate::loads::{SETTLED, board, run};

const BUSY: Work = Work { busy: 1.0, memory_bound: 0.6 };

fn core(board: &mut BoardModel) -> i32 {
    board.reading().ok().and_then(|reading| reading.core.live()).map_or(i32::MIN, |core| core.0)
}

#[test]
fn a_board_off_the_bus_fails_every_reading_and_does_no_work() {
    let mut board = board(H100_SXM, 25.0);
    board.inject_fault(BoardFault::OffTheBus);
    let totals = board.step(1.0, BUSY);
    assert_eq!((board.reading(), board.speed(), totals.work), (Err(SensorReadError::OffTheBus), 0.0, 0.0));
    board.clear_fault(BoardFault::OffTheBus);
    assert!(board.reading().is_ok() && board.step(1.0, BUSY).work > 0.9);
}

#[test]
fn a_blocked_call_leaves_the_board_working() {
    let mut board = board(H100_SXM, 25.0);
    board.inject_fault(BoardFault::BlockedCall);
    assert!(board.step(1.0, BUSY).work > 0.9);
    assert_eq!(board.reading(), Err(SensorReadError::Blocked));
    board.clear_fault(BoardFault::BlockedCall);
    assert!(board.reading().is_ok());
}

#[test]
fn an_ecc_storm_counts_errors_and_reports_each_event_once() {
    let mut board = board(H100_SXM, 25.0);
    board.inject_fault(BoardFault::EccStorm);
    run(&mut board, 25, BUSY);
    let reading = board.reading().unwrap();
    let ecc = reading.ecc.live().unwrap();
    assert_eq!((ecc.corrected, ecc.uncorrected), (50_000, 2));
    assert_eq!(reading.faults, [94, 63].map(|code| FaultEvent { code, count: 2 }));
    assert!(reading.remapping.live().unwrap().pending);
    assert_eq!(board.reading().unwrap().faults, []);
    board.clear_fault(BoardFault::EccStorm);
    run(&mut board, 25, BUSY);
    assert_eq!(board.reading().unwrap().ecc, reading.ecc);
}

#[test]
fn a_stuck_sensor_keeps_its_value_while_the_temperature_changes() {
    let mut board = board(H100_SXM, 25.0);
    let before = board.die_temperature();
    board.inject_fault(BoardFault::StuckSensor);
    let stuck = core(&mut board);
    assert!((stuck - (before * 1000.0) as i32).abs() <= 1_500);
    for _ in 0..120 {
        board.step(1.0, BUSY);
        assert_eq!(core(&mut board), stuck);
    }
    assert!(board.die_temperature() > before + 20.0);
    board.clear_fault(BoardFault::StuckSensor);
    assert!((core(&mut board) - (board.die_temperature() * 1000.0) as i32).abs() <= 1_500);
}

#[test]
fn a_sensor_offset_changes_readings_but_not_the_firmware() {
    let mut board = board(H100_SXM, 60.0);
    board.inject_fault(BoardFault::SensorOffset(-40.0));
    run(&mut board, SETTLED, BUSY);
    assert!(core(&mut board) < 60_000, "{:?}", board.true_state());
    assert!(
        board.throttle_reasons().contains_any(ClockReasons::SOFTWARE_THERMAL)
            && board.die_temperature() < 89.0,
        "{:?}",
        board.true_state()
    );
}

#[test]
fn a_failed_fan_and_a_hot_inlet_heat_the_board() {
    let settle = |fault: Option<BoardFault>| {
        let mut board = board(H100_SXM, 25.0);
        fault.into_iter().for_each(|fault| board.inject_fault(fault));
        run(&mut board, SETTLED, Work { busy: 0.3, memory_bound: 0.6 });
        board.die_temperature()
    };
    let healthy = settle(None);
    assert!(
        settle(Some(BoardFault::FailedFan)) > healthy + 10.0
            && settle(Some(BoardFault::HotInlet)) > healthy + 5.0
    );
}

#[test]
fn hot_memory_throttles_a_board_whose_die_is_cool() {
    for product in [H100_SXM, MI300X] {
        let mut board = board(product, 30.0);
        board.inject_fault(BoardFault::HotMemory);
        run(&mut board, SETTLED, Work { busy: 1.0, memory_bound: 0.9 });
        let truth = board.true_state();
        assert!(truth.die < product.limits.operating - 10.0, "{truth:?}");
        assert!(board.throttle_reasons().contains_any(ClockReasons::SOFTWARE_THERMAL), "{truth:?}");
        assert!((truth.memory - product.limits.memory).abs() < 3.0, "{truth:?}");
        assert!(matches!(board.reading().unwrap().memory, SensorValue::Live(memory) if memory.0 > 90_000));
    }
}

#[test]
fn faults_are_parsed_from_their_names() {
    let all = "bus ecc stuck lying:-20 blocked inlet fan memory brake";
    let mut board = board(H100_SXM, 25.0);
    for name in all.split(' ') {
        let fault: BoardFault = name.parse().unwrap();
        assert_eq!(fault.to_string(), name);
        board.inject_fault(fault);
    }
    let names: Vec<String> = board.faults().iter().map(ToString::to_string).collect();
    assert_eq!(names.join(" "), all);
    board.faults().into_iter().for_each(|fault| board.clear_fault(fault));
    assert_eq!(board.faults(), []);
    for bad in ["fans", "lying", "lying:", "lying:x", "lying:1e9", ""] {
        assert!(
            bad.parse::<BoardFault>().is_err_and(|error| error.to_string().contains("use bus, ecc")),
            "{bad}"
        );
    }
}
