//! Prometheus exposition: the parts of `/metrics` that coordinators and nodes share.
//!
//! It adds the metrics that every process has, and each metric's help text. It also leaves out the series of models that are gone,
//! since a recorder never forgets a series.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::net::Tls;
use crate::{Disk, Env};

/// The names of metrics, each with its help text.
pub type HelpTexts = &'static [(&'static str, &'static str)];

const BUILD: &str = "helixflow_build_info";
const STARTED: &str = "process_start_time_seconds";
const DISK_FREE: &str = "helixflow_disk_free_bytes";
const VALID_FROM: &str = "helixflow_certificate_start_timestamp_seconds";
const VALID_UNTIL: &str = "helixflow_certificate_expiry_timestamp_seconds";

const HELP: HelpTexts = &[
    (BUILD, "Always 1; the label is the release of the binary."),
    (STARTED, "When the process started, in seconds since 1970."),
    (DISK_FREE, "Free space in the data directory."),
    (VALID_FROM, "When a certificate in use became valid, in seconds since 1970."),
    (VALID_UNTIL, "When a certificate in use expires, in seconds since 1970."),
];

/// Puts the metrics of a process together.
#[derive(Clone, Debug)]
pub struct Exposition {
    tls: Option<Arc<Tls>>,
    /// In seconds since 1970.
    started: i64,
    help: HelpTexts,
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
}

impl Exposition {
    /// For a process that starts now, with this certificate and these metrics of its own.
    pub fn new(env: &Env, data_dir: &Path, tls: Option<Arc<Tls>>, help: HelpTexts) -> Self {
        Self {
            tls,
            started: env.wall_clock.now_unix_ms() / 1000,
            help,
            disk: Arc::clone(&env.disk),
            data_dir: data_dir.to_owned(),
        }
    }

    /// Returns the whole text. `current` was computed for this scrape; `cumulative` was recorded since the start, and keeps only the
    /// models that `is_served` accepts.
    pub fn render(&self, current: &str, cumulative: &str, is_served: impl Fn(&str) -> bool) -> String {
        let process = self.process();
        let cumulative = cumulative.lines().filter(|line| model(line).is_none_or(&is_served));
        let mut text = String::new();
        for line in process.lines().chain(current.lines()).chain(cumulative) {
            let name = line.strip_prefix("# TYPE ").and_then(|rest| rest.split(' ').next());
            let help = name.and_then(|name| HELP.iter().chain(self.help).find(|(metric, _)| *metric == name));
            if let Some((name, help)) = help {
                text.extend(["# HELP ", name, " ", help, "\n"]);
            }
            text.extend([line, "\n"]);
        }

        text
    }

    fn process(&self) -> String {
        let version = env!("CARGO_PKG_VERSION");
        let mut lines = vec![
            format!("# TYPE {BUILD} gauge\n{BUILD}{{version=\"{version}\"}} 1"),
            format!("# TYPE {STARTED} gauge\n{STARTED} {}", self.started),
        ];

        let free = self.disk.free_space(&self.data_dir).ok();
        lines.extend(free.map(|free| format!("# TYPE {DISK_FREE} gauge\n{DISK_FREE} {free}")));
        if let Some(tls) = &self.tls {
            let validities = tls.validities();
            let series =
                |name: &str, kind: &str, time: i64| format!("{name}{{certificate=\"{kind}\"}} {time}");
            lines.push(format!("# TYPE {VALID_FROM} gauge"));
            lines.extend(validities.iter().map(|(kind, from, _)| series(VALID_FROM, kind, *from)));
            lines.push(format!("# TYPE {VALID_UNTIL} gauge"));
            lines.extend(validities.iter().map(|(kind, _, until)| series(VALID_UNTIL, kind, *until)));
        }

        lines.join("\n")
    }
}

/// Returns the model of a series, from the label `model` or `gen_ai_request_model`.
fn model(line: &str) -> Option<&str> {
    line.split_once("model=\"")?.1.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_get_their_help_and_lose_the_series_of_models_that_are_gone() {
        let exposition =
            Exposition::new(&Env::simulated(1), Path::new("/"), None, &[("calls", "Calls."), ("up", "Up.")]);
        let cumulative = "# TYPE calls counter\ncalls{model=\"a\"} 1\ncalls{model=\"ab\"} 2\n\
                          calls{gen_ai_request_model=\"b\",le=\"1\"} 3\ncalls 4\n";
        let text = exposition.render("# TYPE up gauge\nup 1\n", cumulative, |model| model == "a");
        let own = "# HELP up Up.\n# TYPE up gauge\nup 1\n\
                   # HELP calls Calls.\n# TYPE calls counter\ncalls{model=\"a\"} 1\ncalls 4\n";
        assert!(text.starts_with("# HELP helixflow_build_info ") && text.ends_with(own), "{text}");
        assert!(!text.contains("certificate"), "{text}");
    }
}
