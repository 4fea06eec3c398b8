//! The command of `token create --command` describes the coordinator's binary, and can download it only while its token is valid.

use super::*;

#[test]
fn the_binary_is_served_only_for_a_valid_join_token() -> Result<()> {
    let mut machines = Machines::new(USUAL)?;
    let port = free_ports()?.to_string();
    let dir = machines.path("first");
    machines.run(&[
        "init",
        "--region",
        "eu-1",
        "--dir",
        &dir,
        "--advertise",
        "127.0.0.1",
        "--port",
        &port,
    ])?;
    machines.start("first", "coordinator")?;
    machines.wait_for("a leader", |status| status["leader"].is_u64())?;
    let for_admin = machines.run_as("ann", &["token", "create", "--command", "--role", "operator"], &[])?;
    check_refusal(&for_admin, 1, &["omit --command"])?;
    let line = machines.run(&["token", "create", "--command"])?;
    assert_eq!(line.lines().count(), 1);

    let needs = stdout_of(Command::new("objdump").arg("-p").arg(binary()?).output()?)?;
    // The second column has the flags, which mark a weak version.
    let required = needs.lines().filter(|line| line.contains(" 0x00 "));
    let minor = required.filter_map(|line| line.split_once("GLIBC_2.")?.1.parse::<u32>().ok()).max();
    assert!(line.contains(&format!("needs glibc 2.{}:", minor.context("a version")?)), "{line}");

    let word =
        |start: &str| line.split(' ').find(|word| word.starts_with(start)).context("a word of the line");
    let url = word("https://")?;
    let secret = word("node.")?.split('.').nth(1).context("a secret")?;
    assert!(!url.contains(secret));
    let head = |url: &str| {
        stdout_of(
            Command::new("curl")
                .args(["--head", "--insecure", "--silent", "--noproxy", "*", url])
                .output()?,
        )
    };
    let answer = head(url)?;
    let size = binary()?.metadata()?.len();
    assert!(
        answer.starts_with("HTTP/2 200") && answer.contains(&format!("content-length: {size}")),
        "{answer}"
    );
    assert!(head(&format!("{url}0"))?.starts_with("HTTP/2 403"));

    let tokens: Value = serde_json::from_str(&machines.run(&["token", "list", "--json"])?)?;
    assert_eq!((&tokens[0]["role"], &tokens[0]["region"]), (&"node".into(), &"eu-1".into()));
    machines.run(&["token", "revoke", tokens[0]["id"].as_str().context("an id")?])?;
    assert!(head(url)?.starts_with("HTTP/2 403"));

    // After a reload, the new process keeps TLS on the port of the HTTP API.
    let reloaded =
        machines.run(&["coordinator", "reload", "--config", &format!("{dir}/coordinator.toml")])?;
    let models = format!("https://127.0.0.1:{}/v1/models", port.parse::<u16>()? + 900);
    let answer = Command::new("curl")
        .args(["--include", "--insecure", "--silent", "--noproxy", "*", &models])
        .output();
    Command::new("kill").arg("-KILL").args(reloaded.split_whitespace().last()).status()?;
    assert!(stdout_of(answer?)?.starts_with("HTTP/2 401"));

    Ok(())
}
