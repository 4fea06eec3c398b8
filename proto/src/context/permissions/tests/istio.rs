//! Generates the paths of the Helm chart's Istio policy from the table of permissions, and checks that the files are current.
//!
//! In a mesh the processes never see a caller's certificate, so Istio has to refuse what the table would. `make reference` writes the files.
#![expect(clippy::disallowed_methods, reason = "the tests compare files of the repository")]

use std::collections::BTreeMap;
use std::path::Path;

use super::super::{Caller, TABLE};

/// The chart reads this file.
const CHART_PATHS: &str = "cluster-configs/kubernetes/chart/istio-paths.yaml";
/// The chart's tests compare the rendered policy with this copy of the whole table.
const TABLE_COPY: &str = "tests/deployment/permissions.yaml";
const HEADER: &str = "# Generated from proto/src/context/permissions.rs by `make reference`.\n";

/// The services that are not on a coordinator's gRPC port. Their ports have rules without paths.
const ON_OTHER_PORTS: [&str; 10] = [
    "helixflow.v1.EngineLogService",
    "helixflow.v1.GroupService",
    "helixflow.v1.InspectionService",
    "helixflow.v1.KvCacheService",
    "helixflow.v1.NodeDiagnosticsService",
    "helixflow.v1.PipelineService",
    "helixflow.v1.PrefillService",
    "helixflow.v1.RaftService",
    "helixflow.v1.WeightCacheService",
    "helixflow.v1.WeightService",
];

/// The callers of each method, by the method's name.
type Methods = BTreeMap<&'static str, &'static [Caller]>;

fn services() -> BTreeMap<&'static str, Methods> {
    let mut services: BTreeMap<&str, Methods> = BTreeMap::new();
    for row in &TABLE {
        for method in row.methods {
            services.entry(row.service).or_default().insert(method, row.callers);
        }
    }

    services
}

/// Whether the mesh passes a method on to a coordinator's gRPC port. A new method is passed on unless it is named here.
fn is_in_mesh(service: &str, method: &str) -> bool {
    match service {
        // The mesh issues the certificates, so nobody may get or change one of the cluster's own.
        "helixflow.v1.AuthorityService" => false,
        "helixflow.v1.IdentityService" => {
            ["IssueAccessToken", "RevokeAccessToken", "WatchTrust"].contains(&method)
        }
        _ => !ON_OTHER_PORTS.contains(&service),
    }
}

/// Returns the paths that the mesh allows a caller, in the syntax of an `AuthorizationPolicy`.
fn paths_of(caller: Caller) -> Vec<String> {
    let mut paths = Vec::new();

    for (service, methods) in services() {
        let allowed: Vec<&str> = methods
            .iter()
            .filter(|(method, callers)| callers.contains(&caller) && is_in_mesh(service, method))
            .map(|(method, _)| *method)
            .collect();

        // With a wildcard, a newer client that calls an unknown method is told to upgrade the cluster, not that it is denied.
        if allowed.len() == methods.len() {
            paths.push(format!("/{service}/*"));
        } else {
            paths.extend(allowed.iter().map(|method| format!("/{service}/{method}")));
        }
    }

    paths
}

fn assert_is_current(file: &str, lines: &[String]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
    let expected = format!("{HEADER}{}\n", lines.join("\n"));

    if std::env::var_os("HELIXFLOW_WRITE_REFERENCE").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }

    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(found == expected, "{file} is out of date: run make reference");
}

#[test]
fn the_istio_reference_is_current() {
    let mut lines = Vec::new();
    for caller in [Caller::Coordinator, Caller::Node, Caller::Client, Caller::Operator] {
        lines.push(format!("{caller:?}:").to_lowercase());
        lines.extend(paths_of(caller).iter().map(|path| format!("  - {path}")));
    }

    assert_is_current(CHART_PATHS, &lines);
}

#[test]
fn the_permission_reference_is_current() {
    let mut lines = Vec::new();
    for (service, methods) in services() {
        for (method, callers) in methods {
            lines.push(format!("/{service}/{method}: {callers:?}"));
        }
    }

    assert_is_current(TABLE_COPY, &lines);
}
