//! A hash chain of signed reports in a folder: `000001.json` has its Ed25519 signature in `000001.sig`, and each report
//! contains the SHA-256 of the previous report.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use helixflow_env::disk::Lock;
use helixflow_env::{Disk, config};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde_json::{Value, json};

use crate::context::environment::user_dir;

/// What precedes the 32 bytes of an Ed25519 key in PKCS #8, in the version that OpenSSL reads.
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

pub(super) struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Reads a key, or the user's own, which is created when missing.
    pub(super) fn open(disk: &dyn Disk, path: Option<PathBuf>) -> anyhow::Result<Self> {
        if let Some(path) = path {
            return Self::read(disk, &path);
        }

        let path = own_key_file().context("there is no home directory for a key: give --key")?;
        if !disk.exists(&path) {
            let secret: [u8; 32] = generate(&SystemRandom::new())
                .map_err(|_| anyhow!("the random number generator failed"))?
                .expose();
            let key = pem::encode(&pem::Pem::new("PRIVATE KEY", [&PKCS8_PREFIX[..], &secret].concat()));
            let written = path.parent().into_iter().try_for_each(|folder| disk.create_dir_all(folder));
            written
                .and_then(|()| disk.write_durably(&path, key.as_bytes()))
                .with_context(|| format!("{} cannot be created: give --key", path.display()))?;
        }

        Self::read(disk, &path)
    }

    pub(super) fn own_public_key(disk: &dyn Disk) -> anyhow::Result<String> {
        let path = own_key_file().filter(|path| disk.exists(path));
        Ok(Self::read(disk, &path.context("pass the signer's public key with --public-key")?)?.public_key())
    }

    fn read(disk: &dyn Disk, path: &Path) -> anyhow::Result<Self> {
        let text = disk.read(path).and_then(config::decode).with_context(|| path.display().to_string())?;
        let key = pem::parse(text)
            .ok()
            .and_then(|key| Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.contents()).ok());
        let hint = "`openssl genpkey -algorithm ed25519` makes one";
        key.map(Self).with_context(|| format!("{} is not an unencrypted Ed25519 key: {hint}", path.display()))
    }

    fn public_key(&self) -> String {
        hex::encode(self.0.public_key())
    }
}

fn own_key_file() -> Option<PathBuf> {
    user_dir("XDG_CONFIG_HOME", ".config").map(|folder| folder.join("report-key.pem"))
}

fn file(folder: &Path, number: u32, ending: &str) -> PathBuf {
    folder.join(format!("{number:06}.{ending}"))
}

fn cluster_of(report: &Value) -> String {
    report["evidence"]["cluster"]["name"].as_str().unwrap_or_default().to_owned()
}

/// Returns the highest number of a report; 0 without any.
fn last_number(disk: &dyn Disk, folder: &Path) -> anyhow::Result<u32> {
    let number = |path: &PathBuf| {
        path.file_name()?.to_str()?.strip_suffix(".json").filter(|digits| digits.len() == 6)?.parse().ok()
    };
    let files = disk.list(folder).with_context(|| folder.display().to_string())?;
    Ok(files.iter().filter_map(number).max().unwrap_or(0))
}

/// A folder that the next report is added to.
pub(super) struct ReportChain<'a> {
    disk: &'a dyn Disk,
    folder: &'a Path,
    last: u32,
    /// The SHA-256 of the newest report.
    pub(super) newest: Option<String>,
    /// The cluster that it is about.
    cluster: Option<String>,
    _lock: Lock,
}

impl<'a> ReportChain<'a> {
    pub(super) fn open(disk: &'a dyn Disk, folder: &'a Path) -> anyhow::Result<Self> {
        let name = folder.display();
        disk.create_dir_all(folder).with_context(|| format!("--reports {name}"))?;

        let lock = disk.lock(&folder.join(".lock"));
        let _lock =
            lock.with_context(|| format!("{name} cannot be written, or another check adds a report to it"))?;
        let last = last_number(disk, folder)?;
        let newest = (last > 0).then(|| disk.read(&file(folder, last, "json"))).transpose()?;
        let cluster =
            newest.as_ref().and_then(|bytes| serde_json::from_slice(bytes).ok()).as_ref().map(cluster_of);
        Ok(Self { disk, folder, last, cluster, newest: newest.as_deref().map(sha256), _lock })
    }

    /// Links, signs and writes a report. Returns what to tell about it.
    pub(super) fn append(self, report: &mut Value, key: &SigningKey) -> anyhow::Result<String> {
        let number = self.last + 1;
        let public_key = key.public_key();
        if let Some(other) = self.cluster.filter(|earlier| *earlier != cluster_of(report)) {
            bail!(
                "{} has the reports of the cluster {other}: give each cluster a folder of its own",
                self.folder.display()
            );
        }

        report["chain"] =
            json!({ "number": number, "previous_sha256": self.newest, "public_key": public_key });

        let bytes = serde_json::to_vec_pretty(report)?;
        let path = file(self.folder, number, "json");

        // The signature comes first: without its report it is simply replaced.
        self.disk
            .write_durably(&file(self.folder, number, "sig"), key.0.sign(&bytes).as_ref())
            .and_then(|()| self.disk.write_durably(&path, &bytes))
            .with_context(|| format!("writing {}", path.display()))?;

        Ok(format!(
            "\nreport      {}\nSHA-256     {}\npublic key  {public_key}",
            path.display(),
            sha256(&bytes)
        ))
    }
}

/// Checks the signatures and the links of all reports, and returns their cluster and the SHA-256 of each.
pub(super) fn verify(
    disk: &dyn Disk,
    folder: &Path,
    public_keys: &[String],
) -> anyhow::Result<(String, Vec<String>)> {
    let read_key = |key: &String| hex::decode(key.trim()).ok().filter(|key| key.len() == 32);
    let keys: Option<Vec<_>> = public_keys.iter().map(read_key).collect();
    let keys = keys.context("--public-key: give 64 hexadecimal digits")?;
    let mut cluster = String::new();
    let mut digests = Vec::<String>::new();
    for number in 1..=last_number(disk, folder)? {
        let read = |ending| {
            let path = file(folder, number, ending);
            disk.read(&path).with_context(|| format!("{} was removed, or cannot be read", path.display()))
        };

        let bytes = read("json")?;
        let signature = read("sig")?;
        let is_signed =
            keys.iter().any(|key| UnparsedPublicKey::new(&ED25519, key).verify(&bytes, &signature).is_ok());
        ensure!(is_signed, "report {number} was changed, or another key has signed it");

        let report: Value = serde_json::from_slice(&bytes)?;
        let follows = report["chain"]["number"] == number
            && report["chain"]["previous_sha256"] == json!(digests.last());
        ensure!(follows, "report {number} does not follow the one before: one of them was replaced");

        digests.push(sha256(&bytes));
        cluster = cluster_of(&report);
    }

    ensure!(
        !digests.is_empty(),
        "{} has no reports: `helixflow compliance check --reports` adds one",
        folder.display()
    );

    Ok((cluster, digests))
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;

    use super::*;

    fn key(seed: u8) -> SigningKey {
        SigningKey(
            Ed25519KeyPair::from_pkcs8_maybe_unchecked(&[&PKCS8_PREFIX[..], &[seed; 32]].concat()).unwrap(),
        )
    }

    #[test]
    fn a_changed_removed_or_replaced_report_shows() {
        let env = Env::simulated(1);
        let ours = Path::new("/ours");
        let others = Path::new("/others");
        let disk = env.disk.as_ref();
        for (folder, passed) in [(ours, false), (others, true)].repeat(3) {
            ReportChain::open(disk, folder)
                .unwrap()
                .append(&mut json!({ "passed": passed }), &key(1))
                .unwrap();
        }

        let check = |seed| verify(disk, ours, &[key(seed).public_key()]).map_err(|error| error.to_string());
        assert_eq!(check(1).unwrap().1.len(), 3);

        let mut of_staging = json!({ "evidence": { "cluster": { "name": "staging" } } });
        assert!(ReportChain::open(disk, ours).unwrap().append(&mut of_staging, &key(1)).is_err());
        assert!(check(2).unwrap_err().contains("another key"));

        let copy = |ending| {
            disk.write_durably(&file(ours, 1, ending), &disk.read(&file(others, 1, ending)).unwrap())
        };
        copy("json").unwrap();
        assert!(check(1).unwrap_err().contains("report 1 was changed"));

        copy("sig").unwrap();
        assert!(check(1).unwrap_err().contains("report 2 does not follow"));

        disk.remove_file(&file(ours, 1, "json")).unwrap();
        assert!(check(1).unwrap_err().contains("was removed"));
    }
}
