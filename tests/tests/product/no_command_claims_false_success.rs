//! A command that changes nothing says so, and one that loses records says how to keep them.
#![expect(clippy::disallowed_methods, reason = "a test moves the files of real processes")]

use std::fs;

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};

#[test]
fn mistyped_names_fail_and_a_removed_coordinators_records_can_be_kept() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "3", "--nodes", "1"])?;
    let text = |command: &str| stdout_of(cluster.run(&command.split(' ').collect::<Vec<_>>())?);
    text("key create Acme-Corp")?;
    for (command, complaint) in [
        ("tenant erase acme-corp --yes", "nothing was erased: did you mean Acme-Corp?"),
        ("tenant erase acme-crop --yes", "nothing was erased"),
        ("tenant erase acme-crop --yes", "nothing was erased"),
        ("certificate revoke operator nobody", "knows no such admin"),
        ("coordinator remove 9", "nothing was removed"),
        ("key create anonymous", "choose another name"),
    ] {
        check_refusal(&cluster.run(&command.split(' ').collect::<Vec<_>>())?, 1, &[complaint])
            .context(command)?;
    }
    let region = cluster.process("node-1")?.region;
    for command in ["model scale tiny 1", "node uncordon 1", &format!("region restore {region}")] {
        assert!(text(command)?.contains("nothing changed"), "{command}");
    }
    assert!(
        stderr_of(&cluster.run(&["usage", "--tenant", "acme"])?)
            .contains("is not in `helixflow tenant list`")
    );

    let api = cluster.process("coordinator-3")?.api.context("an HTTP API")?;
    let request = r#"{"model": "tiny", "prompt": "a", "max_tokens": 1}"#;
    cluster.wait_for("an answer", |_| {
        http::post_json(&api, "/v1/completions", request).is_ok_and(|(code, _)| code == 200)
    })?;
    let answered = || text("usage --requests --csv").map(|rows| rows.matches(",ok,").count());
    let before = answered()?;
    let removal = cluster.run(&["coordinator", "remove", "3"])?;
    assert!(
        removal.status.success() && stderr_of(&removal).contains("records/imported/coordinator-3"),
        "{removal:?}"
    );
    cluster.wait_for("the loss of its record", |_| answered().is_ok_and(|count| count == before - 1))?;
    let imported = cluster.data_dir().join("coordinator-1/records/imported");
    fs::create_dir_all(&imported)?;
    fs::rename(cluster.data_dir().join("coordinator-3/records"), imported.join("coordinator-3"))?;
    assert_eq!(answered()?, before);

    for _ in 0..2 {
        text("tenant erase Acme-Corp --yes")?;
    }
    text("tenant erase anonymous --yes")?;
    assert!(!text("usage --requests --csv")?.contains("anonymous"), "imported records are erased too");
    Ok(())
}
