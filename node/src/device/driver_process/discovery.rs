//! GPU discovery: opens each driver and each GPU on its own thread, so that one that hangs delays no other.
//!
//! The thread that opens a GPU also serves its requests. A GPU that fails to open is retried with growing delays
//! until it opens. The inventory is sent each time that it changes. There are no timeouts here: the node decides how
//! long it waits.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use helixflow_model::{Backoff, GpuInfo};
use parking_lot::Mutex;

use super::requests::{RequestQueues, send, serve_gpu};
use crate::device::driver::{Driver, Enumeration, FaultSink, Probe, sleep};
use crate::device::protocol::{Inventory, Message};
use crate::device::topology::GpuLinks;

/// The delays between attempts to open a driver or a GPU. A GPU that is being reset is back within seconds, and one
/// that is broken costs a call a minute.
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// A driver's index, and the number of one of its GPUs, counted from 1; 0 is the driver itself. The inventory has
/// this order.
type Key = (usize, usize);

/// The state of a driver or a GPU.
enum State {
    Opening(String),
    Open(GpuInfo, GpuLinks),
    Absent(String),
    Error(String),
}

/// The drivers and GPUs of this machine.
pub(super) struct Discovery {
    states: Mutex<BTreeMap<Key, State>>,
    queues: Arc<RequestQueues>,
}

impl Discovery {
    /// Starts a thread for each driver, which opens it and then its GPUs.
    pub(super) fn start(drivers: Vec<Probe<Enumeration>>, queues: Arc<RequestQueues>) -> io::Result<()> {
        let opening = drivers
            .iter()
            .enumerate()
            .map(|(index, driver)| ((index, 0), State::Opening(driver.name.clone())));
        let discovery = Arc::new(Self { states: Mutex::new(opening.collect()), queues });
        for (index, driver) in drivers.into_iter().enumerate() {
            let discovery = Arc::clone(&discovery);
            Builder::new().name(driver.name.clone()).spawn(move || discovery.enumerate(index, driver))?;
        }

        Ok(())
    }

    fn enumerate(self: &Arc<Self>, index: usize, driver: Probe<Enumeration>) {
        let Enumeration { gpus, absent } = self.open((index, 0), driver);
        self.update(|states| {
            states.remove(&(index, 0));
            states.extend(absent.map(|reason| ((index, 0), State::Absent(reason))));
            let names = gpus.iter().map(|gpu| gpu.name.clone());
            states.extend((1..).map(|number| (index, number)).zip(names.map(State::Opening)));
        });

        for (number, gpu) in (1..).zip(gpus) {
            let name = gpu.name.clone();
            let shared = Arc::clone(self);
            let thread = Builder::new().name(name.clone()).spawn(move || shared.serve((index, number), gpu));
            if let Err(error) = thread {
                self.set(
                    (index, number),
                    State::Error(format!("{name} cannot be read without a thread: {error}")),
                );
            }
        }
    }

    /// Opens a GPU and serves its requests.
    fn serve(&self, key: Key, gpu: Probe<Box<dyn Driver>>) {
        let Probe { name, mut open } = gpu;
        let queues = Arc::clone(&self.queues);
        let open_with_queue = move || {
            let driver = open()?;
            let requests = queues.create(&driver.info().gpu).ok_or("has the id of another GPU")?;
            Ok((driver, requests))
        };

        let (mut driver, requests) = self.open(key, Probe { name, open: Box::new(open_with_queue) });
        let info = driver.info().clone();
        let faults: FaultSink = Arc::new(|gpu, event| send(&Message::Fault(gpu, event)));

        // Before the GPU is listed, so that no fault from then on is missed.
        driver.subscribe_faults(&faults);
        self.set(key, State::Open(info, driver.links()));
        serve_gpu(driver.as_mut(), &requests, &faults);
    }

    /// Opens a driver or a GPU, and retries until it succeeds.
    fn open<T>(&self, key: Key, mut probe: Probe<T>) -> T {
        let mut failures = 0_u32;
        loop {
            match (probe.open)() {
                Ok(opened) => return opened,
                Err(error) => self.set(key, State::Error(format!("{} {error}", probe.name))),
            }
            failures = failures.saturating_add(1);
            sleep(RETRY.pause(failures));
        }
    }

    fn set(&self, key: Key, state: State) {
        self.update(|states| drop(states.insert(key, state)));
    }

    /// Updates the states, and sends the inventory if it changed.
    fn update(&self, update: impl FnOnce(&mut BTreeMap<Key, State>)) {
        let mut states = self.states.lock();
        let previous = inventory(&states);
        update(&mut states);

        let current = inventory(&states);
        if current != previous {
            // Under the lock, so that the last message is the newest.
            send(&Message::Inventory(current));
        }
    }
}

fn inventory(states: &BTreeMap<Key, State>) -> Inventory {
    let mut inventory = Inventory::default();
    for state in states.values() {
        match state {
            State::Opening(name) => inventory.opening.push(name.clone()),
            State::Open(info, links) => {
                inventory.gpus.push(info.clone());
                inventory.links.insert(info.gpu.clone(), links.clone());
            }
            State::Absent(reason) => inventory.absent.push(reason.clone()),
            State::Error(error) => inventory.errors.push(error.clone()),
        }
    }

    inventory
}
