//! Prompts come back from host memory and from disk, only for their own tenant and weights, and the node cleans up after its engines.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{python, scrape, tool, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::engines_run_in_containers::{Image, OPTIONS, RUNTIMES};
use crate::groups_start_and_fail_together::Groups;
use crate::stored_responses_belong_to_their_tenant::call;
use crate::vllm_runs_on_several_nodes::{engine_processes, start_with_cache};

/// The tokens of a prompt that can be cached.
const TOKENS: u64 = 1024;
/// The KV cache of a prompt in float32. The GPU holds less than two prompts, the host tier four, and the disk ten.
const PROMPT_BYTES: u64 = 8 << 20;
const QUOTA: u64 = 10 * PROMPT_BYTES;
/// The cached tokens by the engine, and the node's prediction in all, for host memory and for the disk.
type Hit = [u64; 4];
const MISS: Hit = [0; 4];
const FROM_HOST: Hit = [TOKENS, TOKENS, TOKENS, 0];
const FROM_DISK: Hit = [TOKENS, TOKENS, 0, TOKENS];

/// Returns the sum of the series that have a label with this value.
pub(crate) fn total_with(metrics: &str, name: &str, value: &str) -> u64 {
    let lines: Vec<_> = metrics.lines().filter(|line| line.contains(&format!("\"{value}\""))).collect();
    scrape::total(&lines.join("\n"), name) as u64
}

fn wait_for_new_engine(cluster: &TestCluster, old: &BTreeSet<u32>) -> Result<()> {
    cluster.wait_for("a new engine", |cluster| {
        !old.iter().copied().any(is_alive)
            && !engine_processes(cluster).is_empty()
            && cluster.run(&["generate", "a", "--max-tokens=1"]).is_ok_and(|output| output.status.success())
    })
}

/// Kills all processes of the only engine with their guard, and waits for the next engine.
pub(crate) fn kill_engine(cluster: &TestCluster) -> Result<()> {
    let old = engine_processes(cluster);
    Command::new(tool("kill")?).arg("-9").args(old.iter().map(u32::to_string)).output()?;
    wait_for_new_engine(cluster, &old)
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn block_bytes(path: &Path) -> u64 {
    match path.extension() {
        Some(extension) if extension == "bin" => path.metadata().map_or(0, |file| file.len()),
        _ => entries(path).iter().map(|path| block_bytes(path)).sum(),
    }
}

/// The model `m`, and the key of the tenant `acme`.
pub(crate) struct Subject {
    pub(crate) groups: Groups,
    pub(crate) folder: TempDir,
    pub(crate) key: String,
    /// The disk tier.
    root: PathBuf,
    is_in_container: bool,
}

/// Writes the stand-in's settings, and returns its command.
fn stand_in(python: &Path, scripts: &Path, folder: &Path, cache_tokens: u64) -> Result<Value> {
    let settings = folder.join("settings.json");
    let script = scripts.join("agent_engine.py");
    let keys = json!({ "cache_tokens": cache_tokens, "bytes_per_token": PROMPT_BYTES / TOKENS, "token": 3, "step_seconds": 0.002, "version": "one" });
    fs::write(&settings, keys.to_string())?;
    Ok(json!([python, "-B", script, settings, "--port", "{port}", "--served-model-name", "{name}"]))
}

impl Subject {
    pub(crate) fn new(groups: Groups, folder: TempDir) -> Result<Self> {
        let root = groups.cluster.data_dir().join("node-1/kv-cache");
        let subject = Self { groups, folder, key: String::new(), root, is_in_container: false };
        Ok(Self { key: subject.run("key create acme")?, ..subject })
    }

    pub(crate) fn with_stand_in(cache_tokens: u64) -> Result<Self> {
        Self::on_nodes(1, cache_tokens)
    }

    pub(crate) fn on_nodes(nodes: u32, cache_tokens: u64) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let command =
            stand_in(&python()?, &workspace_root().join("tests/scripts"), folder.path(), cache_tokens)?;
        Self::new(Groups::start_real(nodes, json!({ "command": command }))?, folder)
    }

    /// Runs the stand-in as `nobody`, with a `kv_cache_dir` that the node creates under the umask of its systemd unit.
    fn with_engine_user(image: Option<&Image>) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let shared = folder.path().join("stand-in");
        let drive = folder.path().join("nvme/helixflow");
        fs::create_dir(&shared)?;

        for name in ["agent_engine.py", "stand_in_cache.py", "stand_in_tiers.py"] {
            fs::copy(workspace_root().join("tests/scripts").join(name), shared.join(name))?;
        }

        let mut keys =
            json!({ "command": stand_in("/usr/bin/python3".as_ref(), &shared, &shared, TOKENS * 3 / 2)? });
        fs::write(shared.join("settings.log"), "")?;
        fs::set_permissions(shared.join("settings.log"), fs::Permissions::from_mode(0o666))?;

        if let Some(image) = image {
            let volume = format!("--volume={0}:{0}", shared.display());
            keys["container_arguments"] = OPTIONS.into_iter().chain([volume.as_str()]).collect();
            keys["image"] = json!(image.name);
            keys["container_runtime"] = json!(image.runtime);
        }

        let umask = rustix::process::umask(0o077.into());
        let groups = Groups::start_real(1, keys)?;
        rustix::process::umask(umask);

        for path in [folder.path(), groups.cluster.data_dir()] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
        }

        groups
            .cluster
            .configure("node-1", &format!("engine_user = \"nobody\"\nkv_cache_dir = {}", json!(drive)))?;

        Ok(Self {
            root: drive.join("kv-cache"),
            is_in_container: image.is_some(),
            ..Self::new(groups, folder)?
        })
    }

    pub(crate) fn run(&self, line: &str) -> Result<String> {
        Ok(stdout_of(self.groups.cluster.run(&line.split(' ').collect::<Vec<_>>())?)?.trim().to_owned())
    }

    pub(crate) fn deploy(&self, weights: u8, keys: Value) -> Result<()> {
        self.apply(weights, keys, &["--wait"]).map(drop)
    }

    /// Applies one of several weights that differ in a bit of each layer.
    pub(crate) fn apply(&self, weights: u8, mut keys: Value, flags: &[&str]) -> Result<String> {
        let folder = self.folder.path().join(format!("weights-{weights}"));
        for (name, mut content) in fs::create_dir(&folder).into_iter().flat_map(|()| tiny_repository()) {
            content
                .iter_mut()
                .nth_back(1)
                .into_iter()
                .filter(|_| name.ends_with(".safetensors"))
                .for_each(|byte| *byte ^= weights);
            fs::write(folder.join(name), content)?;
        }

        let template = folder.join("chat_template.jinja");
        if !template.exists() {
            fs::write(template, "{% for message in messages %}{{ message.content }}{% endfor %}")?;
        }

        keys["model"] = json!(folder);
        keys["engine"] = json!("vllm");
        keys["engine_args"] = json!(["--enforce-eager"]);

        let file = json!({ "deployments": { "m": keys } }).to_string();
        stdout_of(self.groups.cluster.run_with_input(&[&["apply", "-f", "-"], flags].concat(), &file)?)
    }

    fn deploy_with_host(&self, weights: u8, mut keys: Value) -> Result<()> {
        keys["context"] = json!(1280);
        keys["kv_cache"]["host"] = json!("32MiB");
        self.deploy(weights, keys)
    }

    fn deploy_with_disk(&self, weights: u8) -> Result<()> {
        self.deploy_with_host(weights, json!({ "kv_cache": { "disk": QUOTA } }))
    }

    /// Returns the greedy text for one of several prompts, and where the prompt was cached.
    fn ask_as(&self, key: &str, number: u64) -> Result<(Value, Hit)> {
        let cluster = &self.groups.cluster;
        let loaded = "helixflow_replica_loaded_tokens_total";
        let predicted = || -> Result<[u64; 3]> {
            let all = scrape::metrics(&cluster.process("node-1")?.http.context("a metrics port")?)?;
            let series = [
                ("helixflow_replica_predicted_cached_tokens_total", "m"),
                (loaded, "host"),
                (loaded, "disk"),
            ];
            Ok(series.map(|(name, label)| total_with(&all, name, label)))
        };

        let prompt: Vec<u64> =
            (0..=TOKENS).map(|position| (position * position / (7 + number)) % 26).collect();
        let request =
            json!({ "model": "m", "prompt": prompt, "max_tokens": 12, "temperature": 0, "ignore_eos": true });
        let before = predicted()?;
        let answer = call(cluster, "coordinator-1", key, "POST /v1/completions", &request)?;

        let after = predicted()?;
        let cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"]
            .as_u64()
            .with_context(|| answer.to_string())?;
        let [all, host, disk] = [0, 1, 2].map(|index| after[index] - before[index]);
        Ok((answer["choices"][0]["text"].clone(), [cached, all, host, disk]))
    }

    /// Sends other prompts, and then the first one again.
    fn ask_after(&self, others: std::ops::Range<u64>) -> Result<(Value, Hit)> {
        for number in others {
            ensure!(self.ask_as(&self.key, number)?.1 == MISS);
        }
        self.ask_as(&self.key, 0)
    }

    fn ask(&self) -> Result<(Value, Hit)> {
        self.ask_as(&self.key, 0)
    }

    fn wait_for_bytes(&self, holds: impl Fn(u64) -> bool) -> Result<()> {
        self.groups.cluster.wait_for("the size of the disk tier", |_| holds(block_bytes(&self.root)))
    }

    /// Returns the shared memory that the engine has created.
    fn shared_memory(&self) -> Result<PathBuf> {
        let note =
            entries(&self.groups.cluster.data_dir().join("node-1/shared-memory")).pop().context("a note")?;
        Ok(format!("/dev/shm/vllm_offload_{}.mmap", note.file_name().unwrap_or_default().display()).into())
    }

    fn check_tiers(mut self) -> Result<()> {
        self.deploy_with_disk(0)?;
        let (text, hit) = self.ask()?;
        assert!(hit == MISS && (self.is_in_container || !self.shared_memory()?.exists()));
        assert_eq!(self.ask_after(1..3)?, (text.clone(), FROM_HOST));
        assert_eq!(self.ask_after(3..8)?, (text.clone(), FROM_DISK));

        self.ask_after(8..12)?;
        self.wait_for_bytes(|bytes| bytes <= QUOTA)?;
        kill_engine(&self.groups.cluster)?;
        assert_eq!(self.ask()?, (text.clone(), FROM_DISK), "the oldest files were used last");
        assert_eq!(self.ask_as(&self.key, 1)?.1, MISS, "the quota has taken the least recently used prompt");
        assert_eq!(self.ask_as(&self.run("key create globex")?, 0)?, (text.clone(), MISS));
        assert!(self.run("tenant erase acme --yes")?.contains("node-1: KV cache on disk"));
        assert_eq!(block_bytes(&self.root), 0);

        self.key = self.run("key create acme")?;
        assert_eq!(self.ask()?, (text, MISS), "a new tenant with the same name");

        self.wait_for_bytes(|bytes| bytes == PROMPT_BYTES)?;
        self.deploy_with_disk(1)?;
        assert_eq!(self.ask()?.1, MISS, "other weights");

        self.run("model remove m")?;
        self.groups.cluster.wait_for("an empty tier", |_| entries(&self.root).is_empty())
    }
}

#[test]
fn a_prompt_outlives_its_eviction_and_its_engine_but_not_its_tenant() -> Result<()> {
    Subject::with_stand_in(TOKENS * 3 / 2)?.check_tiers()
}

#[test]
fn a_restart_gives_a_new_engine_and_clears_the_disk_tier_only_on_request() -> Result<()> {
    let subject = Subject::with_stand_in(TOKENS * 3 / 2)?;
    let cluster = &subject.groups.cluster;
    subject.deploy_with_disk(0)?;

    let ask = || anyhow::Ok(subject.ask_as(&subject.key, 0)?.1[0]);
    let wait_for_blocks = || cluster.wait_for("the blocks", |_| block_bytes(&subject.root) >= PROMPT_BYTES);
    ask()?;
    wait_for_blocks()?;
    check_refusal(&cluster.run(&["model", "restart", "m"])?, 1, &["--max-unavailable 1"])?;

    let first_engine = engine_processes(cluster);
    assert!(subject.run("model restart m --max-unavailable 1")?.ends_with("is ready"));
    assert!(engine_processes(cluster).is_disjoint(&first_engine));
    assert_eq!(ask()?, TOKENS);

    subject.run("model restart m --max-unavailable 1 --clear-cache")?;
    cluster.wait_for("the deletion", |_| block_bytes(&subject.root) == 0)?;
    assert_eq!(ask()?, 0);

    wait_for_blocks()?;
    kill_engine(cluster)?;
    assert_eq!(ask()?, TOKENS, "a later crash does not clear the tier again");

    Ok(())
}

#[test]
fn a_model_starts_without_a_tier_whose_disk_has_failed() -> Result<()> {
    let subject = Subject::with_stand_in(TOKENS * 3 / 2)?;
    let cluster = &subject.groups.cluster;
    let is_reported =
        || cluster.status().is_ok_and(|status| status["problems"].to_string().contains("CacheDiskFailed"));
    subject.deploy_with_disk(0)?;

    // Every access below a file fails.
    fs::rename(&subject.root, subject.root.with_extension("before"))?;
    fs::write(&subject.root, "")?;
    kill_engine(cluster)?;
    cluster.wait_for("the problem", |_| is_reported())?;

    fs::remove_file(&subject.root)?;
    kill_engine(cluster)?;
    cluster.wait_for("the end of the problem", |_| !is_reported())
}

#[test]
#[ignore = "needs root and Debian's Python: make verify-containers"]
fn confined_engines_use_the_tiers_as_their_own_user() -> Result<()> {
    Subject::with_engine_user(None)?.check_tiers()
}

#[test]
#[ignore = "needs root, Docker and Podman: make verify-containers"]
fn confined_engines_use_the_tiers_in_a_container() -> Result<()> {
    RUNTIMES.into_iter().try_for_each(|runtime| {
        let image = Image::import(runtime, "tiers")?;
        Subject::with_engine_user(Some(&image))?.check_tiers().context(runtime)
    })
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_offloads_a_prompt_that_outlives_its_eviction_and_its_engine_but_not_its_tenant() -> Result<()> {
    Subject::new(start_with_cache(1, PROMPT_BYTES * 3 / 2)?, tempfile::tempdir()?)?.check_tiers()
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_offloads_on_groups_and_on_prefill_replicas() -> Result<()> {
    let subject = Subject::new(start_with_cache(2, PROMPT_BYTES * 3 / 2)?, tempfile::tempdir()?)?;
    let cases = [
        (json!({ "nodes": 2, "tensor_parallel_size": 2 }), 1..4),
        (json!({ "nodes": 2, "tensor_parallel_size": 1, "data_parallel_size": 2 }), 1..4),
        (json!({ "prefill": { "min_tokens": 1 }, "kv_cache": { "disk": QUOTA } }), 1..7),
    ];

    let mut expected = None;
    for (keys, others) in cases {
        subject.deploy_with_host(0, keys.clone())?;
        let (first, _) = subject.ask()?;
        let (text, hit) = subject.ask_after(others)?;
        println!("{keys}: {text} {hit:?}");
        ensure!(text == first && text == *expected.get_or_insert(first) && hit[0] == TOKENS);

        // Neither a follower nor a prefill replica has predictions in the metrics.
        ensure!(hit[2] > 0 || keys["tensor_parallel_size"] != 2);

        subject.run("model remove m")?;
        subject
            .groups
            .cluster
            .wait_for("the end of all engines", |cluster| engine_processes(cluster).is_empty())?;
    }

    Ok(())
}

#[test]
fn the_files_outlive_their_node_and_an_erasure_waits_for_it() -> Result<()> {
    let subject = Subject::with_stand_in(TOKENS * 3 / 2)?;
    let cluster = &subject.groups.cluster;
    let globex = subject.run("key create globex")?;
    subject.deploy_with_disk(0)?;
    subject.ask()?;
    subject.ask_as(&globex, 0)?;
    let old = engine_processes(cluster);
    let memory = subject.shared_memory()?;
    // An engine that is still starting has this file.
    fs::write(&memory, "")?;
    cluster.hold_restarts(true)?;
    cluster.kill("node-1")?;
    Command::new(tool("kill")?).arg("-9").args(old.iter().map(u32::to_string)).output()?;
    let refused = cluster.run(&["tenant", "erase", "globex", "--yes"]);
    cluster.hold_restarts(false)?;
    check_refusal(&refused?, 1, &["not erased everywhere"])?;
    wait_for_new_engine(cluster, &old)?;
    assert_eq!(
        (subject.ask()?.1[0], memory.exists()),
        (TOKENS, false),
        "cached tokens, and the shared memory"
    );

    // An adopted engine keeps its tiers, and an erasure reaches them.
    let adopted = engine_processes(cluster);
    cluster.restart("node-1")?;
    assert_eq!((subject.ask()?.1[0], engine_processes(cluster)), (TOKENS, adopted));

    subject.run("tenant erase globex --yes")?;
    assert_eq!(block_bytes(&subject.root), 0);

    let folder = entries(&subject.root)
        .into_iter()
        .find(|path| path.extension().is_some())
        .context("a version")?
        .with_extension("");
    assert_eq!(folder.metadata()?.mode() & 0o777, 0o700);
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755))?;
    cluster.wait_for("a violation", |_| {
        cluster
            .run(&["compliance", "check", "--json"])
            .is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("open to other users"))
    })?;

    subject.ask_as(&subject.key, 1)?;
    let settings = subject.folder.path().join("settings.json");
    fs::write(&settings, fs::read_to_string(&settings)?.replace("one", "two"))?;
    kill_engine(cluster)?;
    assert_eq!(subject.ask_as(&subject.key, 1)?.1, MISS, "another version of the engine");
    assert_eq!(block_bytes(&folder), PROMPT_BYTES);
    cluster.configure("node-1", "kv_cache_max_age_s = 1")?;
    subject.wait_for_bytes(|bytes| bytes == 0)
}
