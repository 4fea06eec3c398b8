//! Whole models give the same answers on a GPU as on the CPU, so streams move between them; and a GPU's process may fail in any way.
//! A node that cannot compute on its GPUs refuses to start.
//!
//! `make verify-gpu` uses longer answers and a K-quantized model, and a GPU in place of the emulated device if it is given one.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::gpu::GpuModel;
use helixflow_engine::compute::{Hyperparameters, OutputLayer};
use helixflow_engine::families::FAMILIES;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_engine::schedule::{Request, RequestEvent};
use helixflow_engine::{Engine, EngineOptions};
use helixflow_env::Env;
use helixflow_gguf_reference::byte_model;
use helixflow_gpu::{ComputeApi, ComputeDevice, DeviceProcess, DriverDevice, Emulation, GpuError};
use helixflow_model::{Sampling, TokenId};
use helixflow_proto::v1;
use helixflow_tests::answers::run_requests;
use helixflow_tests::cluster::{TestCluster, is_alive, new_data_dir};
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::TestProcess;
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::synthetic::{RopeVariant, Synthetic};
use helixflow_tests::{binary, default_model, full_counts};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn api(seed: u64) -> Result<ComputeApi> {
    let emulated = ComputeApi::Emulated(Emulation { is_amd: seed % 2 == 1, seed, omitted_barrier: None });
    Ok(std::env::var("HELIXFLOW_TEST_DEVICE").map_or(Ok(emulated), |name| name.parse())?)
}

fn start_process(api: ComputeApi) -> Result<DeviceProcess> {
    let mut command = Command::new(binary()?);
    command.args(["node", "run-device"]);
    Ok(DeviceProcess::start(command, api, Duration::from_secs(600))?)
}

/// Returns requests with prompts of these lengths. The first has log-probabilities, and the GPU chooses the tokens of the next two.
fn requests(prompts: &[u32], max_tokens: u32) -> Vec<Request> {
    let usual = Sampling { temperature: 0.9, max_tokens, ignore_eos: true, ..Sampling::default() };
    let kinds = [
        Sampling { logprobs: Some(20), ..usual.clone() },
        Sampling { min_p: 0.05, ..usual.clone() },
        Sampling { temperature: 0.0, ..usual.clone() },
        Sampling { top_p: 0.3, ..usual.clone() },
        Sampling { top_k: 2, ..usual.clone() },
        Sampling { repetition_penalty: 2.0, ..usual },
    ];

    let request = |(length, sampling): (&u32, &Sampling)| Request {
        prompt: (0..*length).map(|position| TokenId(10 + (length + position * 37) % 240)).collect(),
        generated: Vec::new(),
        sampling: sampling.clone(),
        constraints: Vec::new(),
        seed: (*length).into(),
        eos: Vec::new(),
        salt: Default::default(),
        priority: 0,
    };
    prompts.iter().zip(kinds.iter().cycle()).map(request).collect()
}

/// Lets the device answer all requests, and continue the first one after a token from the CPU.
fn compare(file: &GgufFile, api: ComputeApi, mut requests: Vec<Request>) -> Result<()> {
    let layers = Hyperparameters::read(file)?.all_layers();
    let options = CpuOptions { max_batched_tokens: 160, logit_rows: 160, ..Default::default() };
    let engine = EngineOptions { sequences: 160, queue: 1000, prefill_rows: 160, ..EngineOptions::default() };
    let cpu = Engine::start(Box::new(CpuModel::load(file, layers, &options, &mut |_, _| {})?), &engine)?;
    let mut expected: Vec<_> =
        run_requests(&cpu, &requests)?.into_iter().map(|answer| answer.events).collect();
    let RequestEvent::Token { token, .. } = expected[0][0] else { bail!("no token") };
    requests.push(Request { generated: vec![vec![token]], ..requests[0].clone() });
    expected.push(expected[0][1..].to_vec());

    let device = Box::new(start_process(api)?);
    let gpu =
        GpuModel::load(device, file, layers, OutputLayer::WithLastLayer, options.limits(), &mut |_, _| {})?;
    for (answer, expected) in
        run_requests(&Engine::start(Box::new(gpu), &engine)?, &requests)?.iter().zip(expected)
    {
        assert_eq!(answer.events, expected, "{api:?}");
    }

    Ok(())
}

#[test]
fn every_dense_architecture_gives_the_same_tokens_and_log_probabilities() -> Result<()> {
    let dense = FAMILIES.into_iter().map(|family| family.name).filter(|name| !name.ends_with("moe"));
    for (seed, architecture) in (0..).zip(dense) {
        let model = Synthetic { architecture, kind: TensorType::Q4K, rope: RopeVariant::Factors, tied: true };
        compare(&GgufFile::from_bytes(model.to_gguf())?, api(seed)?, requests(&[35, 1, 2, 3, 4, 5], 4))?;
    }
    Ok(())
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn so_do_enough_requests_for_two_batches_at_a_time() -> Result<()> {
    let prompts: Vec<u32> = [400].into_iter().chain((0..150).map(|number| 1 + number % 5)).collect();
    compare(&GgufFile::from_bytes(byte_model::gguf_file())?, api(0)?, requests(&prompts, 8))
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn so_does_a_real_model() -> Result<()> {
    println!("device: {}", DriverDevice::open(api(0)?)?.description());
    compare(
        &default_model::open()?,
        api(0)?,
        if full_counts() { requests(&[70, 9, 5, 6, 7, 8], 24) } else { requests(&[2, 3], 2) },
    )
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid.cast_signed()).context("a process")?, signal)?)
}

#[test]
fn a_process_that_fails_or_hangs_gives_an_error_from_then_on() -> Result<()> {
    let mut process = start_process(api(0)?)?;
    assert_eq!(process.allocate(1 << 60), Err(GpuError::OutOfMemory));
    process.launch(7)?;
    assert_eq!(process.allocate(1), Err(GpuError::NotBegun));

    let file = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("sh");
    command.args(["-c", r#"printf $$ >"$1"; exec "$0" node run-device"#]).arg(binary()?).arg(file.path());
    let mut process = DeviceProcess::start(command, api(0)?, Duration::from_millis(200))?;
    let pid = fs::read_to_string(&file)?.parse()?;
    signal(pid, Signal::STOP)?;
    let error = (0..1000).find_map(|_| process.allocate(1).err()).context("an error")?;
    assert!(error.to_string().contains("does not answer"), "{error}");
    signal(pid, Signal::CONT)?;
    assert_eq!(process.allocate(1), Err(error.clone()), "the late answer belongs to an earlier call");
    assert_eq!(process.launch(0), Err(error));
    Ok(())
}

/// Starts a node that computes on the GPUs of this script for the stub, which also takes the place of CUDA's driver. Returns its output
/// until it listens or ends, and whether it has ended with an error.
async fn start_node(script: &Value) -> Result<(String, bool)> {
    let folder = tempfile::tempdir()?;
    let stub = nvml_stub()?;
    let path = |name| folder.path().join(name);

    // It never answers.
    let coordinator = Env::real().network.bind(([127, 0, 0, 1], 0).into()).await?;
    let config = format!(
        "cluster = 'c'\nregion = 'r'\ncoordinators = ['{}']\ndata_dir = {:?}\nprocessor = 'gpu'\n\
         grpc.listen = '127.0.0.1:0'\nhttp.listen = '127.0.0.1:0'\n",
        coordinator.local_addr(),
        folder.path()
    );

    fs::write(path("node.toml"), config)?;
    fs::write(path("nvml.json"), script.to_string())?;
    symlink(&stub, path("libcuda.so.1"))?;

    let (output, writer) = std::io::pipe()?;
    let mut node = TestProcess::start(
        Command::new(binary()?)
            .args(["node", "run", "--config"])
            .arg(path("node.toml"))
            .env("HELIXFLOW_NVML_LIBRARY", stub)
            .env("HELIXFLOW_NVML_STUB", path("nvml.json"))
            .env("HELIXFLOW_SYSFS", "/nowhere")
            .env("HELIXFLOW_LOG", "info")
            .env("LD_LIBRARY_PATH", folder.path())
            .stdout(writer.try_clone()?)
            .stderr(writer),
    )?;

    let mut output = BufReader::new(output);
    let mut text = String::new();
    while output.read_line(&mut text)? > 0 {
        if text.contains("listening") {
            return Ok((text, false));
        }
    }

    Ok((text, !node.0.wait()?.success()))
}

#[tokio::test]
async fn a_node_without_a_gpu_a_driver_or_kernels_refuses_to_start_and_names_the_next_step() -> Result<()> {
    let failing = |call: &str, code: u32| json!({"gpus": [{"uuid": "GPU-0"}], "errors": {call: code}});
    for (script, texts) in [
        (json!({"gpus": []}), ["no GPU was found", "install"]),
        (failing("cuInit", 803), ["cuInit failed with error 803", "reboot if the driver was upgraded"]),
        (failing("cuModuleLoadData", 209), ["errors [209, 209, 209]", "Ampere or later"]),
    ] {
        let (output, has_refused) = start_node(&script).await?;
        assert!(has_refused && texts.iter().all(|text| output.contains(text)), "{script}: {output}");
    }

    Ok(())
}

#[tokio::test]
async fn a_node_offers_nine_tenths_of_its_gpus_memory_also_if_the_first_is_faulty() -> Result<()> {
    let gpus = ["GPU-0", "GPU-1"].map(|uuid| json!({"uuid": uuid, "total": 40_000_000_000_u64}));
    let (output, has_refused) =
        start_node(&json!({"gpus": gpus, "errors": {"cuDevicePrimaryCtxRetain": 214}})).await?;
    assert!(!has_refused && output.contains("error 214") && output.contains("72000000000"), "{output}");
    Ok(())
}

/// Returns the processes of the second node's GPUs.
fn gpu_processes(cluster: &TestCluster) -> Result<Vec<u32>> {
    let parent = format!("PPid:\t{}\n", cluster.process("node-2")?.pid);
    let has = |pid: &u32, file: &str, text: &str| {
        fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|all| all.contains(text))
    };
    let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(all.filter(|pid| has(pid, "status", &parent) && has(pid, "cmdline", "run-device")).collect())
}

/// Starts a node that computes on its CPU, and one with two emulated GPUs, neither of which has memory for the whole model.
fn start_mixed_cluster() -> Result<TestCluster> {
    let data_dir = new_data_dir()?;
    let model = data_dir.path().join("tiny.gguf");
    fs::write(&model, byte_model::gguf_file())?;

    let options = [
        "--coordinators",
        "1",
        "--nodes",
        "2",
        "--processor",
        "emulated",
        "--memory",
        "1",
        "--context",
        "2048",
        "--allow-faults",
        "--model",
    ];

    // Real GPUs would take the place of the simulated ones.
    let hidden = [("HELIXFLOW_NVML_LIBRARY", "/nowhere/libnvidia-ml.so.1"), ("HELIXFLOW_SYSFS", "/nowhere")];
    let cluster =
        TestCluster::start_in(data_dir, &[&options[..], &[&model.to_string_lossy()]].concat(), &hidden)?;
    for (node, old, new) in [("node-1", "\"emulated\"", "\"cpu\""), ("node-2", "boards = 1", "boards = 2")] {
        let file = cluster.data_dir().join(node).join("config.toml");
        let config = fs::read_to_string(&file)?;
        ensure!(config.contains(old), "{config}");
        fs::write(&file, config.replace(old, new))?;
        cluster.kill(node)?;
    }

    Ok(cluster)
}

/// Waits until both replicas are ready, the second one with other processes than these. Returns its id.
fn wait_for_gpus(cluster: &TestCluster, earlier: &[u32]) -> Result<u64> {
    let replica = |cluster: &TestCluster| {
        gpu_processes(cluster)
            .ok()
            .filter(|now| now.len() == 2 && !earlier.iter().any(|pid| is_alive(*pid)))?;

        let status = cluster.status().ok()?;
        let replicas = [0, 1].map(|node| &status["nodes"][node]["replicas"][0]);
        let on_two = replicas.iter().find(|replica| replica["boards"][1].is_string())?;
        on_two["id"].as_u64().filter(|_| replicas.iter().all(|replica| replica["phase"] == "ready"))
    };
    cluster.wait_for_some("a replica on two GPUs", replica)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_goes_on_at_a_cpu_when_the_process_of_its_gpu_dies() -> Result<()> {
    let cluster = start_mixed_cluster()?;
    let on_gpus = wait_for_gpus(&cluster, &[])?;
    let processes = gpu_processes(&cluster)?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let request = v1::GenerateRequest {
        model: "tiny".to_owned(),
        prompt: Some(v1::generate_request::Prompt::Text("Once".to_owned())),
        sampling: Some(v1::Sampling {
            temperature: Some(0.9),
            max_tokens: Some(400),
            ignore_eos: true,
            ..Default::default()
        }),
        seed: Some(1),
        ..Default::default()
    };
    let mut moved = None;
    let mut on_cpu = None;
    let mut is_killed = false;
    for _ in 0..100 {
        let held = HeldStreams::after(&cluster, 10)?;
        let mut began = 0;
        let reading = Answer::read(&client, request.clone(), |answer, replica| {
            began = replica;
            if answer.token_count() >= 10 {
                is_killed = is_killed || (replica == on_gpus && signal(processes[1], Signal::KILL).is_ok());
                held.release();
            }
        });

        let answer = reading.await?;
        if began == on_gpus { &mut moved } else { &mut on_cpu }.get_or_insert(answer);
        if moved.is_some() && on_cpu.is_some() {
            break;
        }
    }
    let ((moved, replayed), (on_cpu, _)) = moved.zip(on_cpu).context("an answer from each replica")?;
    assert!(moved == on_cpu && replayed >= 10, "{replayed} tokens were computed again");

    wait_for_gpus(&cluster, &processes)?;
    let processes = gpu_processes(&cluster)?;
    cluster.kill("node-2")?;
    cluster.wait_for("the end of its processes", |_| !processes.iter().any(|pid| is_alive(*pid)))
}
