//! A history in which every invariant holds, for tests that break one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_env::cluster_file::{ProcessRecord, ProcessRole};

use crate::kill_each::history::{History, Kill, Recovery};
use crate::load::{CompleteAnswer, RequestOutcome, RequestRecord};
use crate::target::{NodeView, Snapshot};

/// The gRPC address of every sample process.
pub(crate) const ADDRESS: &str = "127.0.0.1:1";

pub(crate) fn process(id: &str, role: ProcessRole) -> ProcessRecord {
    let id = id.to_owned();
    let region = "a".to_owned();
    let grpc = ADDRESS.to_owned();
    ProcessRecord { id, role, region, pid: 7, grpc, http: None, api: None }
}

pub(crate) fn healthy() -> History {
    let victim = process("node-1", ProcessRole::Node);
    let model = ("m".to_owned(), "1".to_owned());
    let node = NodeView { id: 1, lost: false, report_age: Some(Duration::ZERO), ready: vec![model.clone()] };
    let status = Snapshot {
        coordinator: 1,
        leader: Some(1),
        term: 1,
        applied: 9,
        quorum_age: None,
        coordinators: BTreeSet::from([1]),
        nodes: BTreeMap::from([(ADDRESS.to_owned(), node)]),
        models: BTreeMap::from([(model, 1)]),
        violations: Vec::new(),
    };

    let answer = CompleteAnswer { tokens: vec![1, 2], text: "ab".to_owned() };
    let at = Duration::from_secs(10);
    let process = ProcessRecord { pid: 8, ..victim.clone() };
    let recovery = Some(Recovery { at: at + Duration::from_secs(2), process, after: status.clone() });
    let request = RequestRecord {
        client: 0,
        prompt: 0,
        start: at + Duration::from_millis(10),
        end: at + Duration::from_secs(1),
        longest_gap: Duration::from_millis(20),
        stream: Default::default(),
        outcome: RequestOutcome::Answered(answer.clone()),
    };

    History {
        references: vec![answer],
        kills: vec![Kill { round: 1, victim, at, before: status.clone(), recovery }],
        requests: vec![request],
        final_status: BTreeMap::from([(ADDRESS.to_owned(), Some(status))]),
    }
}
