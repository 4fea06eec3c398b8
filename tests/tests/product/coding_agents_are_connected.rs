//! `helixflow connect` gives an agent the cluster's address, CA, key, model and context. The agents are scripts that print what they get.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use anyhow::{Context, Result};
use helixflow_env::certificates::{CertificateAuthority, fingerprints};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, run_with, stderr_of, stdout_of};
use serde_json::Value;

const AGENT: &str = "#!/bin/sh\necho \"$*\"\nenv\ncat \"${NODE_EXTRA_CA_CERTS:-${CODEX_CA_CERTIFICATE:-/dev/null}}\"\nexit \"${CODE:-0}\"\n";

#[test]
fn each_agent_gets_its_settings_and_both_kinds_of_ca_but_no_key_as_an_argument() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    let home = tempfile::tempdir()?;
    let path = |name: &str| home.path().join(name).display().to_string();
    let own = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
    let public = CertificateAuthority::create(&"public".parse()?, 0)?.certificate;
    fs::write(path("own.pem"), own.replace('\n', "\r\n"))?;
    fs::write(path("system.pem"), &public)?;

    for agent in ["claude", "codex", "opencode"] {
        fs::write(path(agent), AGENT)?;
        fs::set_permissions(path(agent), fs::Permissions::from_mode(0o755))?;
    }

    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?.trim().to_owned();
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let url = format!("--url=https://{address}/v1");
    let authorities = format!("--authorities={}", path("own.pem"));

    let folder = path("");
    let programs = format!("{}:/usr/bin:/bin", path(""));
    let system = path("system.pem");
    let connect = |arguments: &[&str], more: &[(&str, &str)]| -> Result<Output> {
        let homes = ["HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME"]
            .map(|name| (name, folder.as_str()));
        let unset = ["NODE_EXTRA_CA_CERTS", "CODEX_CA_CERTIFICATE", "https_proxy", "HTTPS_PROXY"]
            .map(|name| (name, ""));
        let set = [("PATH", programs.as_str()), ("SSL_CERT_FILE", &system), ("HELIXFLOW_API_KEY", &key)];
        run_with(&[&["connect"], arguments].concat(), "", &[&homes[..], &unset, &set, more].concat())
    };

    for agent in ["claude", "codex", "opencode"] {
        let output =
            connect(&[agent, &url, &authorities, "--", "--help"], &[("ANTHROPIC_API_KEY", "foreign")])?;

        // The model's context of 60,000 tokens is too small only for Claude Code.
        assert_eq!(stderr_of(&output).contains("needs at least 65536"), agent == "claude");

        let got = stdout_of(output)?;
        let (arguments, rest) = got.split_once('\n').context("arguments")?;
        assert!(arguments.ends_with("--help") && !arguments.contains(&key), "{arguments}");
        assert!(
            got.contains(&format!("https://{address}"))
                && rest.contains(&format!("HELIXFLOW_API_KEY={key}\n"))
        );
        assert_eq!(rest.contains("=foreign"), agent != "claude");
        assert!(
            fingerprints(&format!("{own}{public}"))
                .iter()
                .all(|fingerprint| fingerprints(rest).contains(fingerprint))
        );

        let printed = connect(&[agent, &url, &authorities, "--print"], &[])?;
        assert!(!format!("{printed:?}").contains(&key));

        let printed = stdout_of(printed)?;
        match agent {
            "codex" => assert_eq!(toml::from_str::<Value>(&printed)?["model_provider"], "helixflow"),
            "opencode" => assert!(printed.parse::<Value>()?["provider"]["helixflow"].is_object()),
            _ => assert!(printed.contains("export NODE_EXTRA_CA_CERTS="), "{printed}"),
        }
    }

    let warns_of_auto_mode = |arguments: &[&str]| -> Result<bool> {
        let output = connect(&[&["claude", &url, &authorities], arguments].concat(), &[])?;
        Ok(stderr_of(&output).contains("auto mode does not work"))
    };
    assert!(!warns_of_auto_mode(&[])?);
    assert!(warns_of_auto_mode(&["--print"])?);
    assert!(warns_of_auto_mode(&["--", "--permission-mode", "auto"])?);

    fs::create_dir(path(".claude"))?;
    fs::write(path(".claude/settings.json"), r#"{"permissions": {"defaultMode": "auto"}}"#)?;
    assert!(warns_of_auto_mode(&[])?);
    assert!(!warns_of_auto_mode(&["--", "--permission-mode=plan"])?);

    let local = format!("--data-dir={}", cluster.data_dir().display());
    assert_eq!(
        connect(&["codex", &local], &[("HELIXFLOW_API_KEY", ""), ("CODE", "7")])?.status.code(),
        Some(7)
    );

    check_refusal(&connect(&["codex", &url], &[])?, 1, &["--authorities"])?;
    check_refusal(
        &connect(&["codex", &url, &authorities], &[("HELIXFLOW_API_KEY", "wrong")])?,
        1,
        &["helixflow key create"],
    )?;

    check_refusal(&connect(&["codex", &local, "--model=absent"], &[])?, 1, &["absent", "--model"])?;
    check_refusal(&connect(&["codex"], &[])?, 1, &["helixflow up", "--url"])
}
