//! Downloads from a stand-in hub: tokens, proxies and the Hugging Face cache work, each failure has a clear error, and no folder is
//! returned before it is complete.
#![expect(clippy::disallowed_methods, reason = "a test reads the files of real processes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use anyhow::{Context, Result};
use helixflow_tests::program::{check_refusal, run_with, stderr_of, stdout_of};
use helixflow_tests::stand_in_hub::{COMMIT, HubFile, OTHER_TOKEN, StandInHub, TOKEN};
use helixflow_tests::tiny_repository::tiny_repository;
use tempfile::TempDir;

const REPO: &str = "owner/tiny-1.5";
const WEIGHTS: &str = "model-0.safetensors";

/// A hub with the tiny model, and a user's folder for `HF_HOME` and the downloads.
struct Setting {
    hub: StandInHub,
    home: TempDir,
}

impl Setting {
    fn new() -> Result<Self> {
        let hub = StandInHub::start()?;
        hub.publish(REPO, tiny_repository());
        Ok(Self { hub, home: tempfile::tempdir()? })
    }

    fn fetch(&self, name: &str, variables: &[(&str, &str)]) -> Result<Output> {
        let home = self.home.path().to_str().context("the temporary path is not UTF-8")?;
        let own = [
            ("HF_ENDPOINT", self.hub.endpoint.as_str()),
            ("HF_HOME", home),
            ("HF_HUB_CACHE", ""),
            ("HF_TOKEN", ""),
        ];

        run_with(
            &["model", "fetch", name, "--to", &format!("{home}/weights")],
            "",
            &[&own, variables].concat(),
        )
    }

    /// Fetches the tiny model, and checks that its folder has exactly its files.
    fn fetch_whole(&self, name: &str, variables: &[(&str, &str)]) -> Result<PathBuf> {
        let folder = PathBuf::from(stdout_of(self.fetch(name, variables)?)?.trim());
        check_folder(&folder)?;
        Ok(folder)
    }

    fn change_weights(&self, change: impl FnOnce(&mut HubFile)) {
        self.hub.state().repositories.get_mut(REPO).and_then(|files| files.get_mut(WEIGHTS)).map(change);
    }
}

fn check_folder(folder: &Path) -> Result<()> {
    for (path, content) in tiny_repository() {
        assert!(fs::read(folder.join(&path))? == content, "{path} differs");
    }
    assert_eq!(fs::read_dir(folder)?.count(), tiny_repository().len());
    Ok(())
}

#[test]
fn a_gated_model_says_what_to_do_and_the_token_goes_only_to_the_hub() -> Result<()> {
    let setting = Setting::new()?;
    setting.hub.state().gated.push(REPO.to_owned());

    let page = format!("https://huggingface.co/{REPO}");
    for (token, texts) in [
        ("", ["is gated", "set HF_TOKEN"]),
        (OTHER_TOKEN, ["is gated", "has no access"]),
        ("hf_expired", ["token is invalid", "HF_TOKEN"]),
        ("hf_two\nlines", ["invalid characters", "HF_TOKEN"]),
    ] {
        let output = setting.fetch(REPO, &[("HF_TOKEN", token)])?;
        check_refusal(&output, 1, &texts)?;
        assert!(!stderr_of(&output).contains("hf_"), "{}", stderr_of(&output));
        assert!(token.contains('\n') || stderr_of(&output).contains(&page));
    }

    setting.fetch_whole(REPO, &[("HF_TOKEN", TOKEN)])?;
    fs::write(setting.home.path().join("token"), format!("{TOKEN}\r\n"))?;
    setting.fetch_whole(&page, &[])?;
    assert!(!setting.hub.state().has_leaked_token);

    Ok(())
}

#[test]
fn a_name_that_the_hub_lacks_is_explained() -> Result<()> {
    let setting = Setting::new()?;
    let in_folder = tiny_repository().into_iter().map(|(path, content)| (format!("bf16/{path}"), content));
    setting.hub.publish("owner/folders", in_folder);
    setting.hub.publish("owner/pickled", [("pytorch_model.bin".to_owned(), vec![0])]);

    for (name, text) in [
        ("owner/none", "no such repository"),
        ("owner/tiny-1.5@v9", "no such revision"),
        ("owner/pickled", "neither .safetensors nor .gguf"),
        ("owner/folders", "such as /bf16"),
        ("https://huggingface.co/owner", "write OWNER/NAME"),
    ] {
        check_refusal(&setting.fetch(name, &[])?, 1, &[text]).context(name)?;
    }

    setting.fetch_whole("owner/folders/bf16@v1", &[]).map(drop)
}

#[test]
fn an_interrupted_download_is_resumed_where_it_stopped() -> Result<()> {
    let setting = Setting::new()?;
    setting.hub.state().breaks_at = Some(100_000);
    check_refusal(&setting.fetch(REPO, &[])?, 1, &["stopped at 100000 of", "start again to resume"])?;
    assert!(!setting.home.path().join(format!("weights/owner--tiny-1.5@{COMMIT}")).exists());

    setting.hub.state().breaks_at = None;
    setting.hub.state().downloads.clear();
    setting.fetch_whole(REPO, &[])?;

    let downloads = setting.hub.state().downloads.clone();
    let mut long = downloads.iter().filter(|(path, range)| path.ends_with(WEIGHTS) && range.end > 100_000);
    assert_eq!((long.next().map(|(_, range)| range.start), long.next()), (Some(100_000), None));

    Ok(())
}

#[test]
fn a_file_that_differs_from_its_hash_is_refused_on_the_hub_and_replaced_on_disk() -> Result<()> {
    let setting = Setting::new()?;
    setting.change_weights(|file| file.start[50_000] ^= 1);
    check_refusal(&setting.fetch(REPO, &[])?, 1, &[WEIGHTS, "SHA-256", "was removed"])?;
    setting.change_weights(|file| file.start[50_000] ^= 1);

    let folder = setting.fetch_whole(REPO, &[])?;
    let mut damaged = fs::read(folder.join(WEIGHTS))?;
    damaged[50_000] ^= 1;
    fs::write(folder.join(WEIGHTS), damaged)?;
    setting.fetch_whole(REPO, &[]).map(drop)
}

#[test]
fn a_damaged_safetensors_header_is_refused_before_any_download() -> Result<()> {
    type Damage = fn(&mut HubFile);

    let cases: [(Damage, &str); 5] = [
        (|file| file.size = 5, "truncated"),
        (|file| file.size = 200, "truncated"),
        (|file| file.size -= 1, "truncated"),
        (
            |file| {
                file.start[4] = 1;
                file.size = 1 << 40;
            },
            "header",
        ),
        (|file| file.start[8] = b'!', "is invalid; fetch the file again"),
    ];

    for (damage, text) in cases {
        let setting = Setting::new()?;
        setting.change_weights(damage);
        check_refusal(&setting.fetch(REPO, &[])?, 1, &[WEIGHTS, text])?;
        assert!(setting.hub.state().downloads.iter().all(|(_, range)| range.end < 10_000));
    }

    Ok(())
}

#[test]
fn intact_files_of_the_hugging_face_cache_are_used_in_place() -> Result<()> {
    let setting = Setting::new()?;
    let blobs = setting.home.path().join("hub/models--owner--tiny-1.5/blobs");
    fs::create_dir_all(&blobs)?;

    for (path, content) in tiny_repository() {
        let HubFile { mut start, sha256, .. } = content.into();
        start[20] ^= u8::from(path == WEIGHTS);
        fs::write(blobs.join(sha256), start)?;
    }

    let folder = setting.fetch_whole(REPO, &[])?;
    assert!(fs::canonicalize(folder.join("model-1.safetensors"))?.starts_with(fs::canonicalize(blobs)?));

    let downloads = setting.hub.state().downloads.clone();
    let whole: Vec<_> =
        downloads.iter().filter(|(_, range)| range.end > 10_000).map(|(path, _)| path).collect();
    assert_eq!(whole, [&format!("{REPO}/{WEIGHTS}")]);

    Ok(())
}

#[test]
fn https_goes_through_the_proxy() -> Result<()> {
    let setting = Setting::new()?;
    let proxy = setting.hub.endpoint.replace("//", "//me:secret@");
    let variables = [("HF_ENDPOINT", "https://hub.test"), ("https_proxy", ""), ("HTTPS_PROXY", &proxy)];
    let output = setting.fetch(REPO, &variables)?;
    check_refusal(&output, 1, &["cannot connect to hub.test", "HTTPS_PROXY"])?;
    assert!(!stderr_of(&output).contains("secret"));
    assert_eq!(setting.hub.state().requests.first().map(String::as_str), Some("CONNECT hub.test:443"));

    Ok(())
}
