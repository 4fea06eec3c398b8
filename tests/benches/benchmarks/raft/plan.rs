//! Runs all measurements in order and turns the results of all rounds into rows.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use helixflow_tests::bench::{BenchRow, Better, median};

use super::cluster::Cluster;
use super::disk::{self, Rates};
use super::load::{Measured, Target, load};
use super::syncs;

/// The extent of the benchmark.
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    /// The duration of each measurement.
    pub(crate) measured: Duration,
    pub(crate) writers: Vec<usize>,
}

/// Both clusters and the folder of their data.
pub(crate) struct Pair {
    pub(crate) ours: Cluster,
    pub(crate) theirs: Option<Cluster>,
    /// The name and version of the peer.
    pub(crate) peer: Option<String>,
    pub(crate) disk: PathBuf,
}

/// A number of writers and their target.
#[derive(Clone, Copy)]
struct Workload {
    writers: usize,
    to: Target,
}

/// The results of one workload in all rounds.
#[derive(Default)]
struct Results {
    ours: Vec<Measured>,
    theirs: Vec<Measured>,
    disk: Vec<Rates>,
    syncs_ours: Vec<f64>,
    syncs_theirs: Vec<f64>,
}

impl Plan {
    /// Runs the benchmark: a warm-up round, the measured rounds, and one round that counts syncs.
    pub(crate) async fn run(&self, pair: &Pair) -> Result<Vec<BenchRow>> {
        let workloads = self.workloads();
        let mut results: Vec<Results> = workloads.iter().map(|_| Results::default()).collect();
        for round in 0..=self.rounds {
            eprintln!("round {round} of {}{}", self.rounds, if round == 0 { " (warm-up)" } else { "" });
            for (workload, results) in workloads.iter().zip(&mut results) {
                let mut warm_up = Results::default();
                let into = if round == 0 { &mut warm_up } else { results };
                into.disk.push(disk::rates(&pair.disk)?);
                self.measure(pair, *workload, round % 2 == 0, into).await?;
            }
        }

        eprintln!("counting syncs");
        for (workload, results) in
            workloads.iter().zip(&mut results).filter(|(workload, _)| workload.to == Target::Leader)
        {
            results.syncs_ours.push(syncs::per_write(&pair.ours, workload.writers, &pair.disk).await?);
            if let Some(theirs) = &pair.theirs {
                results.syncs_theirs.push(syncs::per_write(theirs, workload.writers, &pair.disk).await?);
            }
        }

        let mut all = Vec::new();
        for (workload, results) in workloads.iter().zip(results) {
            all.extend(
                rows(*workload, results)?.into_iter().map(|row| BenchRow { peer: pair.peer.clone(), ..row }),
            );
        }

        Ok(all)
    }

    /// Returns the workloads with all writers at the leader, then those that spread two or more writers.
    fn workloads(&self) -> Vec<Workload> {
        let leader = self.writers.iter().map(|writers| Workload { writers: *writers, to: Target::Leader });
        let spread = self.writers.iter().filter(|writers| **writers > 1);
        leader.chain(spread.map(|writers| Workload { writers: *writers, to: Target::All })).collect()
    }

    /// Measures both clusters one after the other, each while the other is idle.
    async fn measure(
        &self,
        pair: &Pair,
        workload: Workload,
        ours_first: bool,
        into: &mut Results,
    ) -> Result<()> {
        for ours in [ours_first, !ours_first] {
            let Some(cluster) = (if ours { Some(&pair.ours) } else { pair.theirs.as_ref() }) else {
                continue;
            };

            pair.ours.idle().await?;
            if let Some(theirs) = &pair.theirs {
                theirs.idle().await?;
            }

            let measured = load(cluster, workload.to, workload.writers, self.measured).await?;
            if ours { into.ours.push(measured) } else { into.theirs.push(measured) }
        }

        Ok(())
    }
}

fn rows(workload: Workload, results: Results) -> Result<Vec<BenchRow>> {
    let Results { ours, theirs, disk, syncs_ours, syncs_theirs } = results;
    let suffix = if workload.to == Target::All { "-spread" } else { "" };
    let named = |what: &str, end: &str| format!("{what}-{}{suffix}{end}", workload.writers);
    let writes = |side: &[Measured]| side.iter().map(|measured| measured.writes_per_second).collect();
    let mut first =
        BenchRow::new(named("writes", ""), "writes/s", Better::Higher, writes(&ours), writes(&theirs));
    let zero_filled: Vec<f64> = disk.iter().map(|rates| rates.zero_filled).collect();

    // With one writer, every write waits for a sync. Several writers share syncs, so the disk's rate is no limit for them.
    if workload.writers == 1 {
        first.limit = median(&zero_filled);
        first.share = median(&first.ours).zip(first.limit).map(|(ours, limit)| ours / limit);
    }

    first.beside.insert("fdatasync_zero_filled", zero_filled);
    first.beside.insert("fdatasync_growing", disk.iter().map(|rates| rates.growing).collect());
    if workload.to == Target::Leader {
        first.beside.insert("syncs_per_write_ours", syncs_ours);
        first.beside.insert("syncs_per_write_theirs", syncs_theirs);
    }

    let mut rows = vec![first];
    for (permille, end) in [(500, "-p50"), (990, "-p99")] {
        let latency = |side: &[Measured]| {
            side.iter().map(|measured| measured.latency_ms(permille)).collect::<Result<Vec<_>>>()
        };
        rows.push(BenchRow::new(
            named("latency", end),
            "ms",
            Better::Lower,
            latency(&ours)?,
            latency(&theirs)?,
        ));
    }

    Ok(rows)
}

/// Adds the rates of bare openraft, by number of writers, to the rows with all writers at the leader.
pub(crate) fn add_bare(rows: &mut [BenchRow], bare: &BTreeMap<String, f64>) {
    for (writers, rate) in bare {
        let name = format!("writes-{writers}");
        if let Some(row) = rows.iter_mut().find(|row| row.name == name) {
            row.beside.insert("bare_openraft", vec![*rate]);
        }
    }
}
