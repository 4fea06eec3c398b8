//! The scenarios of the study from `chaos/scenarios`, embedded in the binary.

use helixflow_model::InvalidName;
use helixflow_simulator::{InvalidScenario, Scenario};

/// Name and TOML text of each scenario, in the order of the report.
const TEXTS: [(&str, &str); 4] = [
    ("diurnal-load", include_str!("../../scenarios/diurnal-load.toml")),
    ("heat-wave", include_str!("../../scenarios/heat-wave.toml")),
    ("failed-fan-row", include_str!("../../scenarios/failed-fan-row.toml")),
    ("hot-aisle", include_str!("../../scenarios/hot-aisle.toml")),
];

/// A study that failed.
#[derive(Debug, thiserror::Error)]
pub enum StudyError {
    /// No scenario has this name.
    #[error("there is no scenario {name:?}: use one of {}", names().join(", "))]
    UnknownScenario {
        /// The name asked for.
        name: String,
    },
    /// The file of a scenario is not valid TOML of this form.
    #[error("a scenario cannot be parsed: correct it and build again")]
    Unreadable(#[from] toml::de::Error),
    /// A scenario cannot be simulated.
    #[error(transparent)]
    InvalidScenario(#[from] InvalidScenario),
    /// A name in the simulated fleet is not valid.
    #[error(transparent)]
    Name(#[from] InvalidName),
}

/// The names of all scenarios.
#[must_use]
pub fn names() -> Vec<&'static str> {
    TEXTS.iter().map(|(name, _)| *name).collect()
}

/// Loads a scenario by its name.
pub fn load(name: &str) -> Result<Scenario, StudyError> {
    match TEXTS.iter().find(|(text_name, _)| *text_name == name) {
        Some((_, text)) => read(text),
        None => Err(StudyError::UnknownScenario { name: name.to_owned() }),
    }
}

fn read(text: &str) -> Result<Scenario, StudyError> {
    let scenario: Scenario = toml::from_str(text)?;
    scenario.check()?;
    Ok(scenario)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scenario_loads_by_its_name_and_has_a_description() {
        for (name, text) in TEXTS {
            assert_eq!(load(name).unwrap().name, name);
            assert!(
                text.starts_with("# ") && text.lines().nth(2).is_some_and(|line| line.len() > 40),
                "{name}"
            );
        }
    }

    #[test]
    fn every_scenario_file_is_part_of_the_study() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
        let files = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().file_name());
        let mut found: Vec<String> = files.map(|file| file.to_str().unwrap().replace(".toml", "")).collect();
        found.sort();

        let mut known = names();
        known.sort_unstable();
        assert_eq!(found, known);
    }

    #[test]
    fn an_invalid_scenario_is_refused() {
        let text = TEXTS[0].1;
        for (right, wrong) in
            [("rows = 8", "rows = 0"), ("[[0.0, 0.42]", "[[0.0, 7.0]"), ("rows = 8", "row = 8")]
        {
            assert!(read(&text.replace(right, wrong)).is_err(), "{wrong}");
        }

        assert!(matches!(load("winter"), Err(StudyError::UnknownScenario { .. })));
    }
}
