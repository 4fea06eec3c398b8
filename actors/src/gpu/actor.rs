//! The GPU actor: polls one GPU, runs its controller, and publishes the assessment.
//!
//! Only this actor waits for its blocking driver calls, so other GPUs, reports and shards are not delayed. When a GPU
//! can no longer be read, all others are read at once, to find out whether the GPU or its driver has failed.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{
    ACTIVE_READ_INTERVAL, ClockLimitMethod, DepthSchedule, DriverState, GpuActivity, GpuControl, GpuInput,
    GpuPeers, OrderOutcome, READING_DEADLINE, ReadDepth, ReadingOutcome, RecordedStep,
};
use helixflow_model::{
    ClockControl, DeviceKind, FaultAction, GpuAssessment, GpuId, GpuReading, UnixMillis, xid,
};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::watch;
use tokio::time::Instant;

use super::clock::{Clock, ClockLimitGuard, Releases};
use super::progress::{Progress, next_request};
use super::readings::{AssessedReading, Readings, peers_of, reads_no_gpu};
use super::{ClockError, Gpu, GpuAccessError, GpuDesk, GpuLost, HoldFile};
use crate::host::RunningShard;
use crate::mailbox::{Envelope, Mailbox};
use crate::power::NodePower;
use crate::shard_table::ShardTable;
use crate::telemetry::TelemetryMessage;
use crate::tree::{ActorState, ActorStatus};

/// Changes when a GPU can no longer be read.
pub(crate) type Alarm = watch::Sender<()>;

/// Reads one GPU, on which shards of type `R` run.
pub(crate) struct GpuActor<R>(pub(crate) PhantomData<fn() -> R>);

pub(crate) enum GpuMessage {
    /// Read the GPU now.
    Read,
    /// The driver has carried out an order to the clock, or failed to.
    ClockSet(Result<ClockLimitMethod, ClockError>),
}

/// The arguments of a GPU's actor.
pub(crate) struct GpuPlan<R> {
    pub(crate) clock: Arc<Clock>,
    pub(crate) power: Arc<NodePower>,
    pub(crate) releases: Releases,
    pub(crate) readings: watch::Sender<Readings>,
    pub(crate) shards: watch::Receiver<ShardTable<R>>,
    pub(crate) alarm: Alarm,
    pub(crate) activity: GpuActivity,
    pub(crate) holds: Arc<HoldFile>,
    pub(crate) desk: Arc<GpuDesk>,
    /// The wall clock at the actor's start.
    pub(crate) started: UnixMillis,
    /// Gets urgent changes; none while the telemetry actor restarts.
    pub(crate) telemetry: watch::Receiver<Option<Mailbox<TelemetryMessage>>>,
    pub(crate) status: ActorStatus,
}

pub(crate) struct GpuState<R> {
    gpu: Arc<dyn Gpu>,
    control: GpuControl,
    /// The news for the control that has arrived since the last attempt.
    next_input: GpuInput,
    depths: DepthSchedule,
    /// Whether the next reading is compared with those of the other GPUs.
    is_comparison_due: bool,
    /// Whether the last attempt was for a recheck that an admin still waits for.
    is_rechecking: bool,
    clock: ClockLimitGuard,
    plan: GpuPlan<R>,
    /// Receives the alarms of other GPUs.
    alarms: watch::Receiver<()>,
    progress: Progress,
    started: Instant,
    /// When the last reading came.
    last_reading: Instant,
    /// Why the last attempt to read the GPU failed.
    failure: Option<ReadFailure>,
    /// Whether the driver can read none of its GPUs.
    is_driver_suspect: bool,
    power_limit: PowerLimitState,
}

/// The progress of the node's power limit on one GPU.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PowerLimitState {
    Absent,
    Ordered,
    Enforced,
}

/// Why an attempt brought no reading.
#[derive(Debug, thiserror::Error)]
enum ReadFailure {
    #[error("it did not answer within {READING_DEADLINE:?}")]
    Late,
    #[error("{0}")]
    Error(GpuAccessError),
}

impl<R: RunningShard> Actor for GpuActor<R> {
    type Msg = Envelope<GpuMessage>;
    type State = GpuState<R>;
    type Arguments = GpuPlan<R>;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        plan: GpuPlan<R>,
    ) -> Result<GpuState<R>, ActorProcessingErr> {
        myself.cast(plan.status.mailbox.envelope(GpuMessage::Read))?;
        Ok(GpuState::new(plan))
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        state: &mut GpuState<R>,
    ) -> Result<(), ActorProcessingErr> {
        match envelope.open() {
            GpuMessage::Read => state.read_and_assess(&myself).await,
            GpuMessage::ClockSet(outcome) => {
                if state.clock.finish(&outcome) {
                    state.next_input.order_outcome = Some(OrderOutcome::Refused);
                } else if let Ok(by) = outcome {
                    state.next_input.order_outcome = Some(OrderOutcome::Applied(by));
                }
            }
        }

        Ok(())
    }

    /// Releases the clock limit. After a panic or a kill, [`ClockLimitGuard`] does it.
    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut GpuState<R>,
    ) -> Result<(), ActorProcessingErr> {
        state.plan.status.set(ActorState::Draining, "releasing the clock limit");
        state.clock.release().await;
        Ok(())
    }
}

impl<R: RunningShard> GpuState<R> {
    fn new(plan: GpuPlan<R>) -> Self {
        let gpu = Arc::clone(&plan.clock.gpu);
        let now = Instant::now();
        plan.desk.clear_recording();

        Self {
            next_input: GpuInput { stored_holds: plan.holds.holds(&gpu.info().gpu), ..GpuInput::default() },
            depths: DepthSchedule::default(),
            is_comparison_due: false,
            is_rechecking: false,
            control: GpuControl::new(gpu.info().limits, ClockControl::Governed),
            gpu,
            clock: ClockLimitGuard::new(Arc::clone(&plan.clock), plan.releases.clone()),
            alarms: plan.alarm.subscribe(),
            plan,
            progress: Progress::default(),
            started: now,
            last_reading: now,
            failure: None,
            is_driver_suspect: false,
            power_limit: PowerLimitState::Absent,
        }
    }

    async fn read_and_assess(&mut self, myself: &ActorRef<Envelope<GpuMessage>>) {
        let started = Instant::now();

        // Listens from here on, so that a request during the reading counts.
        let request = next_request(self.plan.shards.clone(), self.gpu.info().gpu.clone());
        let depth = self.next_depth();
        let reading = self.read(depth).await;
        let now = self.started.elapsed();
        let driver = self.driver_state(now);
        self.clock.repeat_if_forgotten();

        let mut outcome = self.update_control(reading, driver, now);
        self.store_holds(depth);

        // A simulated GPU reports the memory of the whole machine.
        if self.gpu.info().kind != DeviceKind::Simulated {
            self.plan.activity.assess(&mut outcome.assessment, &outcome.reading, now);
        }

        self.publish_status(&outcome);
        self.log_faults(&outcome.reading);

        let ReadingOutcome { reading, assessment, clock_order: order, next_read } = outcome;
        if assessment.control == ClockControl::Foreign {
            self.clock.yield_clock();
        }

        let info = self.gpu.info().clone();
        let is_missing = self.failure.is_some();
        let assessed = AssessedReading { info, reading, assessment, at: self.last_reading, is_missing };
        if self.is_rechecking && !is_missing {
            self.is_rechecking = false;
            self.plan.desk.answer_rechecks(&assessed.report(Instant::now()));
        }
        self.publish(assessed);

        let actor = myself.clone();
        let mailbox = self.plan.status.mailbox.clone();
        self.clock.step(order, move |outcome| {
            // An actor that has ended needs no answer.
            let _ = actor.cast(mailbox.envelope(GpuMessage::ClockSet(outcome)));
        });

        // A driver that did not answer in time gets the whole pause.
        let is_late = matches!(self.failure, Some(ReadFailure::Late));
        let spent = if is_late { Duration::ZERO } else { started.elapsed() };
        self.schedule_read(next_read.saturating_sub(spent), request, myself);
    }

    /// Returns the depth of this attempt. A recheck begins with a full reading.
    fn next_depth(&mut self) -> ReadDepth {
        let was_rechecking = self.is_rechecking;
        self.is_rechecking = self.plan.desk.awaits_recheck();
        if self.is_rechecking && !was_rechecking {
            self.depths = DepthSchedule::default();
        }

        let depth = self.depths.next(self.started.elapsed());
        self.is_comparison_due |= depth == ReadDepth::Everything;
        depth
    }

    fn peers(&self) -> GpuPeers {
        let info = self.gpu.info();
        let shards = self.plan.shards.borrow();
        let own_shards =
            shards.values().map(|shard| shard.report().gpus).filter(|gpus| gpus.contains(&info.gpu));
        let replica: Vec<GpuId> = own_shards.flatten().collect();
        drop(shards);

        peers_of(&self.plan.readings.borrow(), info, &replica)
    }

    /// The faults of a simulated GPU end with its node, so they are not stored.
    fn store_holds(&self, depth: ReadDepth) {
        let info = self.gpu.info();
        if info.kind != DeviceKind::Simulated {
            self.plan.holds.store(&info.gpu, self.control.holds(), depth == ReadDepth::Everything);
        }
    }

    /// Runs the controller under the ceiling of the node's power limit.
    fn update_control(
        &mut self,
        reading: Option<GpuReading>,
        driver: DriverState,
        now: Duration,
    ) -> ReadingOutcome {
        let gpu = &self.gpu.info().gpu;
        let ceiling = self.plan.power.ceiling(gpu, &self.plan.shards.borrow());
        self.power_limit = match self.power_limit {
            _ if ceiling.is_none() => PowerLimitState::Absent,
            PowerLimitState::Absent => PowerLimitState::Ordered,
            known if self.clock.is_pending() => known,
            _ => PowerLimitState::Enforced,
        };

        let is_compared = reading.is_some() && std::mem::take(&mut self.is_comparison_due);
        let input = GpuInput {
            started: self.plan.started,
            now,
            reading,
            driver,
            power_ceiling_ppm: ceiling.map(|share| (share * 1e6).ceil() as u32),
            is_order_pending: self.clock.is_pending(),
            peers: is_compared.then(|| self.peers()),
            is_recheck: self.is_rechecking,
            ..std::mem::take(&mut self.next_input)
        };

        let outcome = self.control.step(&input);
        self.plan.desk.record(RecordedStep { input, assessment: outcome.assessment });
        self.plan.power.record(
            gpu,
            self.control.power_sample(),
            self.power_limit == PowerLimitState::Enforced,
        );

        outcome
    }

    async fn read(&mut self, depth: ReadDepth) -> Option<GpuReading> {
        let failure = match tokio::time::timeout(READING_DEADLINE, self.gpu.read_to(depth)).await {
            Ok(Ok(reading)) => {
                self.last_reading = Instant::now();
                self.failure = None;
                return Some(reading);
            }
            Ok(Err(error)) => ReadFailure::Error(error),
            Err(_) => ReadFailure::Late,
        };

        let last = self.failure.as_ref().map(std::mem::discriminant);
        if last != Some(std::mem::discriminant(&failure)) {
            tracing::warn!(gpu = %self.gpu.info().gpu, error = %failure, "GPU cannot be read");
        }

        self.failure = Some(failure);
        if last.is_none() {
            self.plan.alarm.send_replace(());
            // Its own alarm does not concern this GPU.
            self.alarms.mark_unchanged();
        }

        None
    }

    /// Returns the state of the driver after this GPU's last attempt.
    fn driver_state(&mut self, now: Duration) -> DriverState {
        let info = self.gpu.info();
        let gpu = &info.gpu;
        let progressing = self.progress.update(&self.plan.shards.borrow(), gpu);
        let is_lost = matches!(&self.failure, Some(ReadFailure::Error(error)) if error.is::<GpuLost>());
        let is_busy = !is_lost && self.clock.delays_readings();
        let is_suspect = self.failure.is_some()
            && !is_lost
            && !is_busy
            && reads_no_gpu(&self.plan.readings.borrow(), info);

        if is_suspect && !self.is_driver_suspect {
            tracing::warn!(%gpu, progressing, "driver cannot read any of its GPUs");
        }

        self.is_driver_suspect = is_suspect;
        let work = self.progress.work(&self.plan.shards.borrow(), gpu);
        let is_excused =
            self.plan.activity.record(work, matches!(self.failure, Some(ReadFailure::Late)), now);
        match (is_suspect, is_busy || is_excused) {
            (_, true) => DriverState::Busy,
            (true, false) => DriverState::Suspect { progressing },
            (false, false) => DriverState::Healthy,
        }
    }

    /// Schedules the next reading after `pause`, or as soon as another GPU can no longer be read, or a request comes.
    fn schedule_read(
        &mut self,
        pause: Duration,
        request: impl Future<Output = ()> + Send + 'static,
        myself: &ActorRef<Envelope<GpuMessage>>,
    ) {
        let actor = myself.clone();
        let mailbox = self.plan.status.mailbox.clone();

        // The clone still has an alarm that came during the reading.
        let mut alarms = self.alarms.clone();
        self.alarms.mark_unchanged();
        tokio::spawn(async move {
            // Joined, so that a request within the least pause counts too.
            let requested = async { tokio::join!(tokio::time::sleep(ACTIVE_READ_INTERVAL), request) };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = requested => {}
                _ = alarms.changed() => {}
            }

            let _ = actor.cast(mailbox.envelope(GpuMessage::Read));
        });
    }

    fn publish_status(&self, outcome: &ReadingOutcome) {
        let ReadingOutcome { assessment, next_read, .. } = outcome;
        let failure = match &self.failure {
            Some(ReadFailure::Late) if self.is_driver_suspect => {
                "; its driver cannot read any GPU".to_owned()
            }
            Some(failure) => format!("; it cannot be read: {failure}"),
            None => String::new(),
        };

        let GpuAssessment { band, scheduling, .. } = assessment;
        self.plan.status.set_running(format!("{band}, {scheduling}; read every {next_read:?}{failure}"));
    }

    fn log_faults(&self, reading: &GpuReading) {
        let gpu = &self.gpu.info().gpu;
        for fault in &reading.faults {
            let (action, name) = xid(fault.code);
            let code = fault.code;
            let count = fault.count;
            if action == FaultAction::Ignore {
                tracing::info!(%gpu, code, count, "driver reports a fault: {name}");
            } else {
                tracing::warn!(%gpu, code, count, "driver reports a fault: {name}");
            }
        }
    }

    /// Publishes the reading. A change of band or scheduling state is reported at once. So is a fault, since the next
    /// reading no longer has it.
    fn publish(&self, reading: AssessedReading) {
        let gpu = reading.info.gpu.clone();
        let mut is_urgent = !reading.reading.faults.is_empty();
        let assessment = reading.assessment;

        let mut last = None;
        self.plan.readings.send_modify(|readings| {
            last = readings.insert(gpu.clone(), reading).map(|last| last.assessment);
        });

        let GpuAssessment { band, scheduling, finding, .. } = assessment;
        is_urgent |= last.is_none_or(|last| (last.band, last.scheduling) != (band, scheduling));
        if last.map(|last| last.scheduling).unwrap_or_default() != scheduling {
            let cause = finding.map(|finding| finding.to_string());
            tracing::info!(%gpu, %scheduling, cause, "GPU's scheduling state has changed");
        }

        match (last.and_then(|last| last.withheld_clock), assessment.withheld_clock) {
            (None, Some(clock)) => {
                tracing::info!(%gpu, limit_mhz = clock.0, "clock would be limited, but the GPU is only monitored");
            }
            (Some(_), None) => tracing::info!(%gpu, "clock would no longer be limited"),
            (None, None) | (Some(_), Some(_)) => {}
        }

        if is_urgent && let Some(telemetry) = &*self.plan.telemetry.borrow() {
            telemetry.send(TelemetryMessage::Changed);
        }
    }
}
