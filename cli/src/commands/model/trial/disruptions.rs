//! The checks that disturb the model's other users. Each puts back what it has changed, also after Ctrl-C.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use helixflow_proto::shown::{ShownGpu, ShownStatus};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ApplyDeploymentsRequest, ChatMessage, ChatRequest, Deployment, Sampling};
use tonic::Code;

use super::api::Api;
use super::replicas::{Replicas, Served, ready};
use super::{Miss, Outcome, answers, failed, skipped};
use crate::output::terminal::{self, shell_word};

/// The wait for an engine's start, which takes half an hour for a large model.
const START_TIMEOUT: Duration = Duration::from_mins(90);
/// The wait for a change of clocks, and for a node to notice that an engine has ended.
const REACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The length of the stream whose engine is killed.
const STREAM_TOKENS: u32 = 1024;
/// A budget that no GPU can keep, so that all go to their lowest clocks.
const LOW_WATTS: u32 = 1;

/// A check that disturbs the model's other users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Disruption {
    /// Kill an engine during a stream
    Kill,
    /// Put a replica to sleep and wake it
    Sleep,
    /// Limit the clocks of the GPUs for some seconds
    Clock,
}

impl Disruption {
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Kill => "killed engine",
            Self::Sleep => "sleep and wake",
            Self::Clock => "clock limit",
        }
    }

    pub(super) const fn effect(self) -> &'static str {
        match self {
            Self::Kill => {
                "One engine is killed. Its replica is missing until it has started again, and loses its caches."
            }
            Self::Sleep => "The model is scaled down by one replica, and up again.",
            Self::Clock => {
                "A power budget slows all GPUs in the zone or region of one replica for some seconds."
            }
        }
    }
}

/// A setting as it was before a check.
#[derive(Clone)]
enum Original {
    Replicas(Box<Deployment>),
    Budget(String, u32),
}

/// Runs the disruptions.
pub(super) struct Disruptor<'a> {
    pub(super) replicas: Replicas<'a>,
    changed: RefCell<Option<Original>>,
}

impl<'a> Disruptor<'a> {
    pub(super) const fn new(replicas: Replicas<'a>) -> Self {
        Self { replicas, changed: RefCell::new(None) }
    }

    pub(super) async fn run(&self, kind: Disruption) -> Outcome {
        let served = self.replicas.served().await?;
        if served.is_rolling_out {
            return Err(skipped("a rollout is in progress, which would blame its canary"));
        }

        let outcome = match kind {
            Disruption::Kill => self.kill(&served).await,
            Disruption::Sleep => self.sleep(&served).await,
            Disruption::Clock => self.limit_clock(&served).await,
        };
        self.put_back().await.and(outcome)
    }

    /// Notes a setting before it is changed. The message is for the case that this process is killed.
    fn remember(&self, original: Original) {
        terminal::message(format_args!("If this command is killed, run: {}", original.command()));
        self.changed.replace(Some(original));
    }

    /// Puts back what a check has changed.
    pub(super) async fn restore(&self) -> anyhow::Result<()> {
        let Some(original) = self.changed.borrow().clone() else { return Ok(()) };
        let client = self.replicas.client;
        let restore = async {
            match &original {
                Original::Budget(scope, watts) => {
                    client.set_power_budgets([(scope.clone(), *watts)].into()).await.map(drop)
                }
                // The deployment is read again, since an admin may have changed or removed it meanwhile.
                Original::Replicas(before) => {
                    let all = client.deployments().await?.into_iter().filter_map(|status| status.deployment);
                    let own = all.filter(|now| now.name == before.name);
                    let deployments = own
                        .map(|now| Deployment {
                            replicas: before.replicas,
                            autoscaling: before.autoscaling,
                            ..now
                        })
                        .collect();

                    client
                        .apply_deployments(ApplyDeploymentsRequest { deployments, ..Default::default() })
                        .await
                        .map(drop)
                }
            }
        };

        restore
            .await
            .with_context(|| format!("a setting was not put back, so run `{}`", original.command()))?;
        self.changed.replace(None);
        Ok(())
    }

    async fn put_back(&self) -> Result<(), Miss> {
        self.restore().await.map_err(|error| failed(format!("{error:#}"), "look at `helixflow status`"))
    }

    fn engine_fault(&self, problem: impl Into<String>) -> Miss {
        failed(problem, self.replicas.caller.read_logs())
    }

    /// Waits until this many replicas are ready, and checks an answer.
    async fn recover(&self, served: &Served, count: usize) -> Result<(), Miss> {
        let outcome = |status: &ShownStatus| {
            let mut all = status.nodes.iter().flat_map(|node| &node.replicas);
            let failure = all
                .find(|shown| shown.model == served.deployment.name && shown.phase == "failed")
                .map(|shown| Err(shown.progress()));
            (ready(status, served).count() >= count).then_some(Ok(())).or(failure)
        };

        let recovered = self
            .replicas
            .watch(START_TIMEOUT, outcome)
            .await
            .unwrap_or_else(|| Err("it is still starting".to_owned()));
        recovered
            .map_err(|problem| self.engine_fault(format!("the replica did not come back: {problem}")))?;

        answers::chat(self.replicas.caller, Api::ChatCompletions).await.map(drop).map_err(|miss| match miss {
            Miss::Failed(problem, _) => self.engine_fault(format!("the replica came back, but {problem}")),
            skipped @ Miss::Skipped(_) => skipped,
        })
    }

    /// Kills the engine of a replica, and waits until its node has noticed that.
    async fn kill_engine(&self, served: &Served, replica: u64) -> Result<(), Miss> {
        self.replicas.client.kill_engine(replica).await.map_err(|error| match error.status() {
            Some(status) if status.code() == Code::FailedPrecondition => skipped(status.message()),
            _ => error.into(),
        })?;

        let is_down =
            |status: &ShownStatus| ready(status, served).all(|(_, shown)| shown.id != replica).then_some(());
        let noticed = self.replicas.watch(REACTION_TIMEOUT, is_down).await;
        noticed.ok_or_else(|| self.engine_fault(format!("replica-{replica} stayed ready without its engine")))
    }

    /// Only the gRPC API names the replica of a stream.
    async fn kill(&self, served: &Served) -> Outcome {
        let Replicas { client, caller } = self.replicas;
        let count = ready(&self.replicas.status().await?, served).count();
        let tokens = STREAM_TOKENS.min(caller.context / 2);
        let request = ChatRequest {
            model: caller.model.clone(),
            messages: vec![ChatMessage {
                role: "user".to_owned(),
                content: "Write a long story.".to_owned(),
            }],
            sampling: Some(Sampling { max_tokens: Some(tokens), ignore_eos: true, ..Sampling::default() }),
            ..ChatRequest::default()
        };

        let user = caller
            .access
            .key
            .as_ref()
            .and_then(|key| client.clone().with_key(key).ok())
            .unwrap_or_else(|| client.clone());

        let mut replica = 0;
        let mut received = 0;
        let streamed = caller.in_time(async {
            let mut stream = user.with_any_numerics().chat(request).await?;
            loop {
                match stream.next().await {
                    Ok(Some(Event::Start(start))) => replica = start.replica,
                    Ok(Some(Event::Chunk(chunk))) if received == 0 && !chunk.token_ids.is_empty() => {
                        received = chunk.token_ids.len();
                        self.kill_engine(served, replica).await?;
                    }
                    Ok(Some(Event::Chunk(chunk))) => received += chunk.token_ids.len(),
                    Ok(Some(_)) => {}
                    Err(error) if received == 0 => return Err(error.into()),
                    ended => return Ok(ended.map(drop)),
                }
            }
        });

        let streamed = Box::pin(streamed).await?;
        self.recover(served, count).await?;
        match streamed {
            Ok(()) if received == tokens as usize => {
                Ok(format!("the stream got all {tokens} tokens, and replica-{replica} came back"))
            }
            Ok(()) => Err(self.engine_fault(format!("the stream got {received} of {tokens} tokens"))),
            Err(_) if count == 1 => Ok(format!(
                "without a second replica the stream ended with an error, and replica-{replica} came back"
            )),
            Err(error) => {
                Err(self.engine_fault(format!("the stream did not continue on another replica: {error}")))
            }
        }
    }

    async fn sleep(&self, served: &Served) -> Outcome {
        let Served { deployment, version, .. } = served;
        if !deployment.launch.as_ref().is_some_and(|launch| launch.sleep) {
            return Err(skipped("the deployment does not have `sleep: true`"));
        }

        let before = self.replicas.status().await?;
        let count = ready(&before, served).count();
        self.remember(Original::Replicas(Box::new(deployment.clone())));
        self.replicas.client.scale_model(&deployment.name, version, count.saturating_sub(1) as u32).await?;

        let asleep = self.memory_once_asleep(&deployment.name, &before).await;
        let woken_before = self.woken(served).await?;
        self.replicas.client.scale_model(&deployment.name, version, count as u32).await?;
        self.recover(served, count).await?;

        let next_step =
            format!("{}; the node's `sleep_memory` must hold the weights", self.replicas.caller.read_logs());
        let used = asleep.ok_or_else(|| failed("the engine stopped instead of sleeping", next_step))?;
        if self.woken(served).await? <= woken_before {
            return Err(
                self.engine_fault("the engine slept, but its replica was started anew instead of woken")
            );
        }

        Ok(format!(
            "the engine slept, freed {} on its GPUs, and answers again",
            bytesize::ByteSize(used_memory(&before).saturating_sub(used))
        ))
    }

    /// Returns the used GPU memory once a further engine sleeps; `None` if that engine stops instead.
    async fn memory_once_asleep(&self, model: &str, before: &ShownStatus) -> Option<u64> {
        // A node lists a sleeper at once, and gives its GPU memory only when it has fallen asleep.
        let count = |status: &ShownStatus, min_permille: u16| {
            let all = status.nodes.iter().flat_map(|node| &node.sleepers);
            all.filter(|shown| shown.model.as_str() == model && shown.gpu_memory.0 >= min_permille).count()
        };

        let was_listed = Cell::new(false);
        let outcome = |status: &ShownStatus| {
            let is_listed = count(status, 0) > count(before, 0);
            let has_stopped = was_listed.replace(is_listed) && !is_listed;
            if count(status, 1) > count(before, 1) {
                Some(Some(used_memory(status)))
            } else {
                has_stopped.then_some(None)
            }
        };
        self.replicas.watch(self.replicas.caller.timeout, outcome).await.flatten()
    }

    /// Returns the number of ready replicas whose engines were woken.
    async fn woken(&self, served: &Served) -> Result<usize, Miss> {
        let all = self.replicas.client.status().await?.nodes.into_iter().flat_map(|node| node.replicas);
        Ok(all.filter(|shown| shown.model == served.deployment.name && shown.was_woken).count())
    }

    async fn limit_clock(&self, served: &Served) -> Outcome {
        let client = self.replicas.client;
        let status = self.replicas.status().await?;
        let found = ready(&status, served).find_map(|(node, replica)| Some((node, replica.gpus.first()?)));
        let (node, id) = found.ok_or_else(|| skipped("no replica has a GPU"))?;
        let read = |status: &ShownStatus, find: &dyn Fn(&ShownGpu) -> Option<u32>| {
            status
                .nodes
                .iter()
                .filter(|shown_node| shown_node.id == node.id)
                .flat_map(|shown_node| &shown_node.gpus)
                .find(|gpu| gpu.id == *id)
                .and_then(find)
        };

        let most = read(&status, &|gpu| gpu.limits.clock_most_mhz)
            .ok_or_else(|| skipped("the GPU does not report its clocks"))?;
        let next_step = format!(
            "run `helixflow check` on node-{}: setting clocks needs root, and no `read_only_gpus`",
            node.id
        );
        if read(&status, &|gpu| gpu.is_only_monitored().then_some(0)).is_some() {
            return Err(failed(format!("node-{} may not set the clock of {id}", node.id), next_step));
        }

        if read(&status, &|gpu| gpu.is_clocked_by_others().then_some(0)).is_some() {
            return Err(failed(
                format!("another program has locked the clock of {id}"),
                "end that lock with `nvidia-smi --reset-gpu-clocks`",
            ));
        }

        let scope =
            node.zone.as_ref().map_or_else(|| node.region.clone(), |zone| format!("{}/{zone}", node.region));
        self.remember(Original::Budget(
            scope.clone(),
            client.power_budgets().await?.remove(&scope).unwrap_or(0),
        ));
        client.set_power_budgets(BTreeMap::from([(scope, LOW_WATTS)])).await?;

        // An idle GPU has a low clock anyway, so it is read just after an answer.
        let target = |gpu: &ShownGpu| {
            gpu.target_clock_mhz
                .filter(|target| *target < most && gpu.core_clock_mhz.is_some_and(|now| now <= *target))
        };

        let limited = self.replicas.watch(REACTION_TIMEOUT, |status| read(status, &target)).await;
        let limit = limited.ok_or_else(|| {
            failed(format!("the clock of {id} did not follow its limit"), next_step.clone())
        })?;
        answers::chat(self.replicas.caller, Api::ChatCompletions).await?;

        let clock = read(&self.replicas.status().await?, &|gpu| gpu.core_clock_mhz).unwrap_or(0);
        if clock > limit + most / 10 {
            return Err(failed(format!("{id} ran at {clock} MHz under a limit of {limit} MHz"), next_step));
        }

        self.put_back().await?;
        let is_lifted =
            |gpu: &ShownGpu| gpu.target_clock_mhz.is_none_or(|target| target > limit).then_some(0);
        let lifted = self.replicas.watch(REACTION_TIMEOUT, |status| read(status, &is_lifted)).await;
        lifted.ok_or_else(|| {
            failed(format!("{id} kept its limit of {limit} MHz"), "look at `helixflow power list`")
        })?;

        Ok(format!("{id} answered at {clock} of {most} MHz, and its limit was lifted"))
    }
}

fn used_memory(status: &ShownStatus) -> u64 {
    status.nodes.iter().flat_map(|node| &node.gpus).filter_map(|gpu| gpu.memory_used_bytes).sum()
}

impl Original {
    /// Returns the command that puts the setting back.
    fn command(&self) -> String {
        match self {
            Self::Budget(scope, 0) => format!("helixflow power remove {}", shell_word(scope)),
            Self::Budget(scope, watts) => format!("helixflow power set {} {watts}W", shell_word(scope)),
            Self::Replicas(before) => {
                let size = before.autoscaling.map_or_else(
                    || before.replicas().to_string(),
                    |limits| format!("--min {} --max {}", limits.min, limits.max),
                );
                format!("helixflow model scale {} {size}", shell_word(&before.name))
            }
        }
    }
}
