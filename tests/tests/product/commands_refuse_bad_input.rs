//! Commands refuse bad input with an error that names the cause and the next step, and with a distinct exit code.

use std::path::Path;

use anyhow::{Context, Result};
use helixflow_env::disk::RealDisk;
use helixflow_env::{Disk, Env};
use helixflow_tests::cluster::new_data_dir;
use helixflow_tests::program::{check_refusal, run, run_with, run_with_input, stdout_of};
use helixflow_tests::{model_file, workspace_root};

/// The exit code of a command line that clap refuses.
const USAGE: i32 = 2;

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the temporary path is not UTF-8")
}

/// Runs `up` with these options on a new data directory.
fn up(options: &[&str]) -> Result<std::process::Output> {
    let dir = new_data_dir()?;
    run(&[&["up", "--no-example", "--port=0", "--data-dir", text(dir.path())?], options].concat())
}

#[test]
fn the_refusal_of_an_unknown_model_lists_the_known_ones() -> Result<()> {
    let names = ["no-such-model", "smollm2-135m-instruct"];
    check_refusal(&up(&["--model", "no-such-model"])?, 1, &names)?;
    check_refusal(&run(&["model", "fetch", "no-such-model", "--to", "models"])?, 1, &names)
}

#[test]
fn the_refusal_of_an_invalid_model_file_names_the_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let whole = RealDisk.read(&model_file()?)?;

    // A header, version 3, without tensors and with one key: the architecture.
    let mut other = b"GGUF\x03\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0".to_vec();
    for text in ["general.architecture", "gpt2"] {
        if text == "gpt2" {
            other.extend(8_u32.to_le_bytes());
        }
        other.extend((text.len() as u64).to_le_bytes());
        other.extend(text.as_bytes());
    }

    for (name, bytes, cause) in [
        ("header.gguf", &whole[..1_000], ""),
        ("truncated.gguf", &whole[..whole.len() / 2], ""),
        ("other.gguf", &other[..], "gpt2"),
        ("text.gguf", b"The capital of France is Paris.", ""),
        ("empty.gguf", b"", ""),
        ("no-ending", b"The capital of France is Paris.", "not a GGUF file"),
    ] {
        let file = dir.path().join(name);
        RealDisk.write_durably(&file, bytes)?;
        check_refusal(&up(&["--model", text(&file)?])?, 1, &[name, cause])
            .with_context(|| name.to_owned())?;
    }

    check_refusal(&up(&["--model", text(&dir.path().join("missing.gguf"))?])?, 1, &["missing.gguf"])
}

#[tokio::test]
async fn a_port_in_use_is_named_with_its_purpose() -> Result<()> {
    let dir = new_data_dir()?;
    let start = |model: &str| {
        run(&["up", "--no-example", "--port=0", "--model", model, "--data-dir", text(dir.path())?])
    };

    // `up` chooses the ports before it looks for the model.
    check_refusal(&start("no-such-model")?, 1, &[])?;
    let layout: serde_json::Value = serde_json::from_slice(&RealDisk.read(&dir.path().join("layout.json"))?)?;
    let address = layout["coordinators"][1]["raft"].as_str().context("a port")?;
    let _listener = Env::real().network.bind(address.parse()?).await?;
    check_refusal(&start("smollm2-135m-instruct")?, 1, &[address, "Raft of coordinator-2", "--data-dir"])
}

#[test]
fn the_refusal_of_a_data_directory_that_cannot_be_created_names_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");
    RealDisk.write_durably(&file, b"not a directory")?;
    let inside = file.join("data");
    check_refusal(&run(&["up", "--data-dir", text(&inside)?])?, 1, &[text(&inside)?, "--data-dir"])
}

#[test]
fn the_refusal_of_an_unknown_configuration_key_names_the_key() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for noun in ["coordinator", "node"] {
        let example = workspace_root().join(format!("cluster-configs/{noun}.toml"));
        let config = dir.path().join(format!("{noun}.toml"));
        let invalid = [b"colour = 3\n", RealDisk.read(&example)?.as_slice()].concat();
        RealDisk.write_durably(&config, &invalid)?;
        check_refusal(&run(&[noun, "run", "--config", text(&config)?])?, 1, &["colour", text(&config)?])?;
        check_refusal(&run(&[noun, "run", "--config", "missing.toml"])?, 1, &["missing.toml"])?;
    }

    Ok(())
}

#[test]
fn a_data_directory_or_a_backup_that_cannot_be_used_is_refused_before_anything_is_written() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("c.toml");
    let home = dir.path().join("home");
    let text_of = |port: u16| {
        let listen = format!("{{ listen = \"127.0.0.1:{port}\" }}");
        format!(
            "cluster = \"a\"\nid = 1\nregion = \"eu-1\"\ndata_dir = {home:?}\ngrpc = {listen}\nraft = {listen}\nhttp = {listen}\n"
        )
    };

    RealDisk.write_durably(&config, text_of(7100).as_bytes())?;
    let recover = ["coordinator", "recover", "--from-survivor", "--yes", "--config", text(&config)?];
    check_refusal(&run(&recover)?, 1, &[text(&home)?, "has no log"])?;

    let other = dir.path().join("other");
    RealDisk.write_durably(&other, b"no backup at all")?;
    let restore = |file: &Path| run(&["cluster", "restore", text(file)?, "--config", text(&config)?]);
    check_refusal(&restore(&other)?, 1, &[text(&other)?, "not a HelixFlow backup"])?;
    check_refusal(&restore(&dir.path().join("missing"))?, 1, &["missing", "cannot be read"])?;
    RealDisk.write_durably(&config, text_of(0).as_bytes())?;
    check_refusal(&run(&recover)?, 1, &["grpc.listen", "port 0"])
}

#[test]
fn a_configuration_is_read_as_people_write_it_and_each_mistake_is_named() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("c.toml");
    let written = |data_dir: &str, advertise: &str| {
        let port = |rest: &str| format!("{{\tlisten = \"127.0.0.1:7100\"{rest} }}\r\n");
        let grpc = port(&format!(", advertise = {advertise:?}"));
        let raft = port("");
        let keys = "cluster = \"a\"\r\nid = 1\r\nregion = \"eu-1\"\r\n";
        format!("\u{feff}{keys}data_dir = {data_dir:?}\r\ngrpc = {grpc}raft = {raft}http = {raft}")
    };

    let read = |bytes: &[u8]| {
        RealDisk.write_durably(&config, bytes)?;
        let recover = ["coordinator", "recover", "--from-survivor", "--yes", "--config", text(&config)?];
        run_with(&recover, "", &[("HOME", text(dir.path())?)])
    };

    let place = format!("{}/data has no log", text(dir.path())?);
    let good = written("~/data", "host:7100");
    let place = place.as_str();
    check_refusal(&read(good.as_bytes())?, 1, &[place])?;
    let utf16: Vec<u8> = good.encode_utf16().flat_map(u16::to_le_bytes).collect();
    check_refusal(&read(&utf16)?, 1, &[place])?;

    for (data_dir, advertise, mistake) in [
        ("$HOME/data", "host:7100", "has a shell variable"),
        ("/data", "http://host:7100", "grpc.advertise: \"http://host:7100\""),
        ("/data", "host", "add the port"),
        ("/data", "0.0.0.0:7100", "is a wildcard address"),
    ] {
        check_refusal(&read(written(data_dir, advertise).as_bytes())?, 1, &[mistake])?;
    }

    Ok(())
}

#[test]
fn an_empty_prompt_is_refused_before_any_call() -> Result<()> {
    check_refusal(&run(&["generate", ""])?, 1, &["the prompt is empty"])?;
    check_refusal(&run_with_input(&["generate", "-"], "")?, 1, &["the prompt is empty"])?;
    check_refusal(&run_with_input(&["generate"], &"x".repeat(5_000_000))?, 1, &["shorten it"])
}

#[test]
fn the_error_without_a_cluster_names_the_command_that_starts_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for command in [
        &["generate", "Hello"][..],
        &["chat"],
        &["status"],
        &["coordinator", "list"],
        &["coordinator", "add", "127.0.0.1:1"],
        &["coordinator", "remove", "1"],
        &["coordinator", "transfer-leader"],
        &["coordinator", "prefer", "eu-1"],
        &["cluster", "backup", "never-written.backup"],
    ] {
        let output = run(&[command, &["--data-dir", text(dir.path())?]].concat())?;
        check_refusal(&output, 1, &[text(dir.path())?, "helixflow up", "--endpoint"])?;
        let unreachable = run(&[command, &["--endpoint", "127.0.0.1:1"]].concat())?;
        check_refusal(&unreachable, 1, &["127.0.0.1:1", "is the cluster up?"])?;
    }

    Ok(())
}

#[test]
fn the_refusal_of_a_wrong_option_names_the_option() -> Result<()> {
    for (arguments, option) in [
        (&["generate", "Hello", "--colour", "3"][..], "--colour"),
        (&["generate", "Hello", "--max-tokens", "-1"], "--max-tokens"),
        (&["generate", "Hello", "--temperature", "warm"], "--temperature"),
        (&["generate", "Hello", "--endpoint", "localhost"], "add the port"),
        (&["status", "--endpoint", "http://localhost:1"], "remove the scheme"),
        (&["status", "--data-dir", "$HOME/data"], "has a shell variable"),
        (&["up", "--coordinators", "0"], "--coordinators"),
        (&["up", "--nodes", "65"], "--nodes"),
        (&["up", "--threads", "none"], "--threads"),
        (&["up", "--regions", "a b"], "--regions"),
        (&["up", "--regions", "a,,b"], "--regions"),
        (&["coordinator", "add", "localhost"], "localhost"),
        (&["coordinator", "remove", "0"], "0"),
        (&["coordinator", "transfer-leader", "one"], "one"),
        (&["coordinator", "prefer", "a b"], "a b"),
        (&["coordinator", "recover", "--config", "c.toml"], "--from-survivor"),
        (&["cluster", "restore", "file"], "--config"),
        (&["top", "--interval", "0.01"], "from 0.1 to 60"),
        (&["top", "--interval", "often"], "--interval"),
        (&["completion", "cobol"], "cobol"),
        (&["melt"], "melt"),
    ] {
        check_refusal(&run(arguments)?, USAGE, &[option]).with_context(|| format!("{arguments:?}"))?;
    }

    Ok(())
}

#[test]
fn without_home_the_data_directory_is_below_the_home_of_the_user() -> Result<()> {
    let output =
        run_with(&["status"], "", &[("HOME", ""), ("XDG_STATE_HOME", ""), ("XDG_CONFIG_HOME", "/none")])?;
    check_refusal(&output, 1, &["/.local/state/helixflow"])?;
    let here = std::env::current_dir()?;
    assert!(!String::from_utf8(output.stderr)?.contains(text(&here)?), "below the working directory");
    Ok(())
}

#[test]
fn a_region_without_a_process_is_refused() -> Result<()> {
    check_refusal(
        &up(&["--regions", "a,b,c", "--coordinators", "1", "--nodes", "2"])?,
        1,
        &["region c", "--nodes"],
    )
}

#[test]
fn every_command_has_a_help_text() -> Result<()> {
    for command in [
        &["up"][..],
        &["generate"],
        &["chat"],
        &["status"],
        &["top"],
        &["model", "list"],
        &["model", "fetch"],
        &["coordinator", "run"],
        &["coordinator", "list"],
        &["coordinator", "add"],
        &["coordinator", "remove"],
        &["coordinator", "transfer-leader"],
        &["coordinator", "prefer"],
        &["coordinator", "recover"],
        &["cluster", "backup"],
        &["cluster", "restore"],
        &["node", "run"],
        &["completion"],
    ] {
        let help = stdout_of(run(&[command, &["--help"]].concat())?)?;
        assert!(help.contains("Usage: helixflow"), "{help}");
    }

    for shell in ["bash", "zsh", "fish"] {
        let script = stdout_of(run(&["completion", shell])?)?;
        assert!(script.contains("helixflow") && script.contains("top"), "{shell}");
    }

    let models: serde_json::Value = serde_json::from_str(&stdout_of(run(&["model", "list", "--json"])?)?)?;
    assert_eq!(models[0]["id"], "smollm2-135m-instruct");

    Ok(())
}

#[test]
fn node_inspect_names_an_unreachable_address_and_the_port_to_use() -> Result<()> {
    let unreachable = "127.0.0.1:1";
    check_refusal(&run(&["node", "inspect", "--endpoint", unreachable])?, 1, &[unreachable, "http.listen"])
}

#[test]
fn a_trace_is_simulated_and_the_refusal_of_a_bad_one_names_the_line() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("trace.jsonl");
    let request = |time: u32| {
        format!(r#"{{"timestamp": {time}, "input_length": 1100, "output_length": 5, "hash_ids": [1, 2, 3]}}"#)
    };

    let route = |trace: String| {
        RealDisk.write_durably(&file, trace.as_bytes())?;
        run(&["chaos", "route", text(&file)?, "--replicas", "2", "--gateways", "1", "--json"])
    };

    let study = route([request(5000), request(0)].join("\r\n"))?;
    let study: serde_json::Value = serde_json::from_slice(&study.stdout)?;
    let trace = &study[0]["workloads"][0];
    assert_eq!((&trace["requests"], &trace["policies"][0]["policy"]), (&2.into(), &"helixflow".into()));
    assert!(trace["policies"][0]["hit_ratio"].as_f64() > Some(0.4), "{trace}");

    let bad = route([request(0), request(1).replace("1100", "-1")].join("\n"))?;
    check_refusal(&bad, 1, &["trace.jsonl", "line 2", "-1", "input_length"])?;
    check_refusal(&route(String::new())?, 1, &["trace.jsonl", "empty"])
}
