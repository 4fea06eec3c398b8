//! Fault injection for one process's network, disk and wall clock, as a layer between the process and its [`Env`].
//!
//! They need neither root nor kernel modules, and work the same on a real environment and on a simulated one. A daemon has this layer only
//! if `helixflow up --allow-faults` has started it; it then follows a file in its data directory.

mod disk;
mod network;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::net::TcpFrom;
use crate::runtime::DedicatedRuntime;
use crate::{Env, WallClock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use disk::FaultyDisk;
use network::FaultyNetwork;

/// The file with a daemon's faults, beside its configuration.
pub const FAULT_FILE: &str = "faults.json";
/// How often a daemon reads it.
const POLL: Duration = Duration::from_millis(25);

/// The faults of one process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InjectedFaults {
    /// By the address that the process connects to: the faults of what it sends, and of what it receives.
    pub links: BTreeMap<String, [LinkFaults; 2]>,
    pub is_disk_full: bool,
    pub is_read_only: bool,
    pub sync_delay_ms: u32,
    pub clock_offset_s: i32,
}

/// What happens to the bytes on their way from one process to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LinkFaults {
    /// They arrive once this has ended, as TCP sends them again.
    pub is_cut: bool,
    pub delay_ms: u32,
    pub jitter_ms: u32,
    pub loss_percent: u32,
    pub corrupt_percent: u32,
    /// The rate of each connection; 0 for no limit.
    pub kbit: u32,
}

/// The latest faults.
pub type CurrentFaults = watch::Receiver<InjectedFaults>;

/// Returns an environment that has these faults.
pub fn inject(env: Env, faults: CurrentFaults) -> Env {
    let Env { wall_clock, random, network, disk } = env;
    Env {
        wall_clock: Arc::new(ShiftedClock { inner: wall_clock, faults: faults.clone() }),
        network: Arc::new(FaultyNetwork {
            inner: network,
            faults: faults.clone(),
            random: Arc::clone(&random),
        }),
        disk: Arc::new(FaultyDisk { inner: disk, faults }),
        random,
    }
}

/// The loopback address from which the process with this id connects.
pub fn source_address(id: &str) -> Ipv4Addr {
    let (role, number) = id.rsplit_once('-').unwrap_or_default();
    Ipv4Addr::new(127, 0, if role == "node" { 2 } else { 1 }, number.parse().unwrap_or(1))
}

/// Returns the real environment with the faults in this file, and the thread that reads it. Without the file there are none.
///
/// # Errors
/// When the thread cannot be started.
pub fn follow_file(path: PathBuf) -> io::Result<(Env, DedicatedRuntime)> {
    let id = path.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    let env = Env { network: Arc::new(TcpFrom(source_address(&id))), ..Env::real() };
    let disk = Arc::clone(&env.disk);
    let read = move || match disk.read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).ok(),
        // A process without file descriptors keeps its faults.
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then(InjectedFaults::default),
    };

    let (sender, faults) = watch::channel(read().unwrap_or_default());
    let thread = DedicatedRuntime::single_threaded("faults")?;
    thread.handle().spawn(async move {
        loop {
            tokio::time::sleep(POLL).await;
            if let Some(faults) = read().filter(|faults| *faults != *sender.borrow()) {
                tracing::warn!(?faults, "injected faults changed");
                sender.send_replace(faults);
            }
        }
    });

    Ok((inject(env, faults), thread))
}

#[derive(Debug)]
struct ShiftedClock {
    inner: Arc<dyn WallClock>,
    faults: CurrentFaults,
}

impl WallClock for ShiftedClock {
    fn now_unix_ms(&self) -> i64 {
        self.inner.now_unix_ms() + i64::from(self.faults.borrow().clock_offset_s) * 1000
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Sends a thousand zeros over a link whose faults end after a minute. Returns the milliseconds until they arrive, and their set bits.
    async fn send(link: [LinkFaults; 2]) -> (u128, u32) {
        let faults = watch::Sender::new(InjectedFaults::default());
        let env = inject(Env::simulated(1), faults.subscribe());
        let mut port = env.network.bind(([127, 0, 0, 1], 1).into()).await.unwrap();
        let mut client = env.network.connect(port.local_addr().to_string()).await.unwrap();

        faults.send_modify(|faults| faults.links = [(port.local_addr().to_string(), link)].into());
        tokio::spawn(async move {
            sleep(Duration::from_secs(60)).await;
            faults.send_replace(InjectedFaults::default());
        });

        let began = Instant::now();
        let mut bytes = [0; 1000];
        client.write_all(&bytes).await.unwrap();
        port.accept().await.unwrap().read_exact(&mut bytes).await.unwrap();
        (began.elapsed().as_millis(), bytes.iter().map(|byte| byte.count_ones()).sum())
    }

    #[tokio::test(start_paused = true)]
    async fn each_fault_of_a_link_acts_in_its_own_direction() {
        let none = LinkFaults::default();
        for (faults, expected) in [
            (LinkFaults { is_cut: true, ..none }, (60_000, 0)),
            (LinkFaults { delay_ms: 30, ..none }, (30, 0)),
            (LinkFaults { kbit: 8, ..none }, (1000, 0)),
            (LinkFaults { loss_percent: 100, ..none }, (12_600, 0)),
            (LinkFaults { corrupt_percent: 100, ..none }, (0, 1)),
        ] {
            assert_eq!(send([faults, none]).await, expected, "{faults:?}");
            assert_eq!(send([none, faults]).await, (0, 0), "{faults:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn injects_disk_and_clock_faults() {
        let faults = watch::Sender::new(InjectedFaults::default());
        let env = inject(Env::simulated(1), faults.subscribe());
        let mut file = env.disk.open(Path::new("/log")).unwrap();
        let before = env.wall_clock.now_unix_ms();
        file.write_at(0, b"ab").unwrap();

        faults.send_modify(|all| {
            all.is_disk_full = true;
            all.sync_delay_ms = 70;
            all.clock_offset_s = -5;
        });
        assert_eq!(env.wall_clock.now_unix_ms(), before - 5000);

        file.write_at(0, b"cd").expect("its blocks are allocated");
        assert_eq!(file.write_at(1, b"ef").unwrap_err().kind(), io::ErrorKind::StorageFull);

        let began = Instant::now();
        file.sync().await.unwrap();
        assert_eq!(began.elapsed().as_millis(), 70);

        faults.send_modify(|all| all.is_read_only = true);
        assert_eq!(file.write_at(0, b"g").unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
        assert_eq!(file.read().unwrap(), b"cd");
    }
}
