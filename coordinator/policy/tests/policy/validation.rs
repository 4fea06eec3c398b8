//! Commands are refused for the problems that they add to a cluster, and never for those that it has.

use helixflow_model::{AdapterWeights, DeploymentSpec, LoraLimits, ModelSource};
use helixflow_policy::deployment_setup::{change_to, check_kind, version_of};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, TargetVersion};
use helixflow_policy::validation::{problems, validate};

use crate::adapters::adapter_of;
use crate::deploy::{change, deploy, settings};
use crate::support::{apply, cluster, model, round_trip};

/// Applies a command as a coordinator does. Returns the reason if it is not proposed.
pub(crate) fn propose(state: &mut ClusterState, command: Command) -> Result<CommandOutcome, String> {
    validate(&mut state.clone(), command.clone()).map_err(|problem| problem.as_consequence())?;
    Ok(apply(state, command))
}

/// Returns the command that `apply --prune` makes of the cluster's `export`.
pub(crate) fn exported(state: &ClusterState) -> Command {
    let models = state.deployments().iter().map(|(name, deployment)| {
        let mut spec = deployment.spec.clone();
        // A file with autoscaling has no number of replicas.
        spec.replicas = spec.autoscaling.map_or(spec.replicas, |_| 1);
        let version = version_of(state, name, &spec.template).unwrap().version.clone();
        (name, spec, TargetVersion::Known(version))
    });

    let adapters = state.adapters().iter();
    let adapters = adapters.map(|(name, adapter)| {
        (name, adapter.spec(), TargetVersion::Adapter(adapter.weights.clone().into()))
    });
    let changes = models
        .chain(adapters)
        .map(|(name, spec, version)| (name.clone(), change_to(state, name, spec, version)));
    Command::ApplyDeployments { changes: changes.collect(), remove: [].into() }
}

pub(crate) fn applying(state: &ClusterState, name: &str, spec: DeploymentSpec) -> Command {
    Command::ApplyDeployments {
        changes: [(model(name), change(state, name, spec))].into(),
        remove: [].into(),
    }
}

fn with_fallback(fallback: &str) -> DeploymentSpec {
    DeploymentSpec { fallback: Some(model(fallback)), ..settings("1", 1, 1) }
}

#[test]
fn a_fallback_cannot_be_removed_but_a_state_without_it_can_be_scaled_and_mended() {
    let mut state = cluster(&[("a", 10)]);
    deploy(&mut state, "small", settings("1", 1, 1));
    deploy(&mut state, "large", with_fallback("small"));
    let removal = Command::RemoveModel { model: model("small"), version: "1".to_owned() };
    assert!(propose(&mut state, removal.clone()).unwrap_err().contains("the fallback of large"));

    assert_eq!(apply(&mut state, removal), CommandOutcome::Applied, "the log of an earlier release replays");
    let stored = round_trip(&state);
    assert_eq!(problems(&stored).iter().map(|problem| problem.setting.key).collect::<Vec<_>>(), ["fallback"]);
    let scale = Command::ScaleModel { model: model("large"), version: "1".to_owned(), replicas: 2 };
    for (command, left) in [
        (exported(&stored), Some(1)),
        (scale, Some(1)),
        (
            applying(
                &stored,
                "large",
                DeploymentSpec { fallback: Some(model("small")), ..settings("2", 3, 1) },
            ),
            Some(1),
        ),
        (applying(&stored, "large", with_fallback("other")), None),
        (applying(&stored, "large", settings("1", 1, 1)), Some(0)),
        (applying(&stored, "small", settings("1", 1, 1)), Some(0)),
    ] {
        let mut state = stored.clone();
        let is_accepted = propose(&mut state, command.clone()).is_ok();
        assert_eq!(is_accepted.then(|| problems(&state).len()), left, "{command:?}");
    }
}

#[test]
fn a_base_keeps_the_weights_of_its_adapter_whatever_it_is_called() {
    const BASE: &str = "north/Alder-8B";

    let from = |state: &ClusterState, repo: &str, aliases: &[&str]| {
        let mut spec = settings(repo, 1, 1);
        spec.template.engine = Some("vllm".to_owned());
        spec.template.launch.lora = Some(LoraLimits::new(None, None, None));
        spec.aliases = aliases.iter().map(ToString::to_string).collect();

        let mut change = change(state, BASE, spec);
        let TargetVersion::Described { spec, .. } = &mut change.version else { panic!("{change:?}") };
        let on_hub = ModelSource::Hf { repo: repo.to_owned(), revision: String::new(), file: String::new() };
        spec.sources = vec![if repo.starts_with('/') { ModelSource::Path(repo.to_owned()) } else { on_hub }];
        Command::ApplyDeployments { changes: [(model(BASE), change)].into(), remove: [].into() }
    };

    let mut state = cluster(&[("a", 10)]);
    let first = from(&state, BASE, &[]);
    let mut weights = AdapterWeights::fixture(1);
    apply(&mut state, first);
    BASE.clone_into(&mut weights.traits.trained_on);

    let adapter =
        change_to(&state, &model("tuned"), adapter_of(BASE), TargetVersion::Adapter(weights.into()));
    propose(
        &mut state,
        Command::ApplyDeployments { changes: [(model("tuned"), adapter)].into(), remove: [].into() },
    )
    .unwrap();

    for (repo, aliases, is_accepted) in [
        ("south/Birch-8B", &[][..], false),
        ("/models/birch", &[], false),
        ("south/Alder-8B-FP8", &[], true),
        ("/models/copy", &[BASE], true),
    ] {
        let outcome = propose(&mut state.clone(), from(&state, repo, aliases));
        assert_eq!(outcome.ok(), is_accepted.then_some(CommandOutcome::Applied), "{repo}");
    }

    for (name, is_adapter) in [("tuned", false), (BASE, true)] {
        assert!(check_kind(&state, &model(name), is_adapter).unwrap_err().problem.contains("model remove"));
    }
}
