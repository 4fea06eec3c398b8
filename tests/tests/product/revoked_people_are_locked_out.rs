//! Each documented way to revoke a person ends all that they have ever had, and nothing else does. Members crowd nobody out of the
//! audit log, which has their denials too.

mod company;

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use helixflow_tests::cluster::TINY_MODEL;
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};
use serde_json::{Value, json};

use company::{Company, OPS, STAFF};

/// The sign-ins, keys, links and batches that one person has had.
#[derive(Default)]
struct Credentials {
    sign_ins_and_keys: Vec<String>,
    unused_links: Vec<String>,
    batches: Vec<String>,
}

impl Credentials {
    /// Adds a sign-in, with a key and a batch of that key.
    fn add(&mut self, company: &Company, sign_in: String) -> Result<()> {
        let key = company.create_key(&sign_in)?.secret;
        ensure!(company.works(&key)?, "a new key works");

        self.batches.push(company.create_batch(&key)?);
        self.sign_ins_and_keys.extend([sign_in, key]);
        Ok(())
    }

    /// Signs in under two addresses, and by an invitation.
    fn of_account(company: &Company, name: &str) -> Result<Self> {
        let mut credentials = Self::default();
        let invite =
            || company.run(&["console", "--name", &name.to_uppercase(), "--role=member", "--tenant=acme"]);

        credentials.add(company, company.sign_in(name, &format!("earlier-{name}"), "staff")?)?;
        credentials.add(company, company.sign_in(name, name, "staff")?)?;
        credentials.add(company, company.open_link(&invite()?)?.unwrap_or_default())?;
        credentials.unused_links.push(invite()?);
        Ok(credentials)
    }

    fn check_ended(&self, company: &Company, way: &str) -> Result<()> {
        let working = company.count_working(&self.sign_ins_and_keys)?;
        ensure!(working == 0, "{working} calls are accepted after {way}");

        for link in &self.unused_links {
            ensure!(company.open_link(link)?.is_none(), "a link works after {way}");
        }

        company.cluster.wait_for(&format!("the end of the batches after {way}"), |cluster| {
            let listed = cluster.json(&["batch", "list", "--json"]).unwrap_or_default();
            let is_cancelled = |id: &String| {
                listed
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|batch| batch["id"] == *id && batch["status"] == "cancelled")
            };
            self.batches.iter().all(is_cancelled)
        })
    }
}

fn an_admin_ends_with_her_certificate(company: &Company) -> Result<()> {
    company.admit_admin("ann")?;
    let as_ann = |arguments: &[&str]| stdout_of(company.run_as("ann", arguments, "")?);

    let mut hers = Credentials::default();
    hers.add(company, company.open_link(&as_ann(&["console", "--tenant=acme"])?)?.unwrap_or_default())?;
    hers.unused_links.push(as_ann(&["console", "--name=somebody"])?);

    let alias = company.open_link(&as_ann(&["console", "--name=alias"])?)?.unwrap_or_default();
    let invited_key = company.create_key(&alias)?;
    hers.sign_ins_and_keys.push(alias);

    let tenant_key = as_ann(&["key", "create", "acme"])?;
    as_ann(&["token", "create", "--role=node"])?;

    let printed = company.run(&["certificate", "revoke", "operator", "ann"])?;

    hers.check_ended(company, "certificate revoke")?;
    company.cluster.wait_for("the refusal of her certificate", |_| as_ann(&["console"]).is_err())?;

    ensure!(company.works(tenant_key.trim())?, "the tenant's key stays");
    for listed in [
        &format!("key revoke {}    # of alias", invited_key.id),
        "# of tenant acme",
        "helixflow token revoke ",
    ] {
        ensure!(printed.contains(listed), "{listed:?} is missing from {printed}");
    }
    Ok(())
}

#[test]
fn each_way_to_revoke_a_person_ends_every_credential_that_they_have_had() -> Result<()> {
    let company = Company::start("")?;

    // Without a replica, the batches wait.
    company.run(&["model", "scale", TINY_MODEL, "0"])?;
    let admin = company.sign_in("olga", "olga", "ops")?;
    let colleagues_key = company.create_key(&admin)?.secret;
    let colleagues_batch = company.create_batch(&colleagues_key)?;

    let bob = Credentials::of_account(&company, "bob")?;
    let printed = company.run(&["console", "revoke", "Bob"])?;
    assert!(printed.contains("ended: 4 sign-ins, 3 keys, 3 batches"), "{printed}");
    bob.check_ended(&company, "console revoke")?;

    let carl = Credentials::of_account(&company, "carl")?;
    assert_eq!(company.call("POST /console/people/revoke", &admin, &json!({ "name": "carl" }))?.0, 200);
    carl.check_ended(&company, "the console's button")?;

    let dora = Credentials::of_account(&company, "dora")?;
    assert_eq!(company.try_sign_in(json!({ "sub": "dora", "email": "dora", "groups": ["sales"] }))?.0, 403);
    dora.check_ended(&company, "a sign-in without a mapped group")?;

    an_admin_ends_with_her_certificate(&company)?;

    let unfinished = company.cluster.json(&["batch", "list", "--unfinished", "--json"])?;
    assert_eq!((&unfinished[0]["id"], &unfinished[0]["user"]), (&json!(colleagues_batch), &json!("olga")));
    assert!(company.works(&colleagues_key)?, "a colleague's key has ended");
    Ok(())
}

#[test]
fn no_other_account_no_token_without_groups_and_no_new_mapping_deletes_a_key() -> Result<()> {
    let company = Company::start("")?;
    let sign_in = company.sign_in("1", "ann", "ops")?;
    let key = company.create_key(&sign_in)?.secret;

    let namesake = company.sign_in("2", "ann", "staff")?;
    assert_eq!(company.call("GET /console/keys", &namesake, &Value::Null)?.1["keys"], json!([]));

    for (claims, reason) in [
        (json!({ "sub": "3", "email": "ann", "groups": ["sales"] }), "in no group"),
        (json!({ "sub": "1", "email": "ann" }), "sends no groups"),
        (json!({ "sub": "1", "email": "ann", "_claim_names": { "groups": "src1" } }), "too many groups"),
    ] {
        let (status, refusal) = company.try_sign_in(claims)?;
        assert!(status == 403 && refusal.contains(reason), "{status}: {refusal}");
        assert!(company.works(&key)?, "the key has ended after: {refusal}");
    }

    let demoted = OPS.replace("admin", "member");
    company.reconfigure(OPS, &demoted)?;
    assert_eq!(
        company.call("GET /console/people?since=0", &sign_in, &Value::Null)?.0,
        403,
        "she is still an admin"
    );

    company.reconfigure(&demoted, STAFF)?;
    assert!(!company.works(&sign_in)?, "a sign-in outlasts the mapping of its group");
    assert_eq!(company.try_sign_in(json!({ "sub": "1", "email": "ann", "groups": ["ops"] }))?.0, 403);
    assert!(company.works(&key)?, "a change of the mapping has deleted a key");

    // Nobody has signed in to this mapped tenant.
    let limited =
        company.cluster.run(&["tenant", "quota", "research", "--for=each-key", "--tokens-per-month=9"])?;
    assert!(stderr_of(&limited).contains("--for each-user"), "{}", stderr_of(&limited));
    stdout_of(limited)?;
    check_refusal(
        &company.cluster.run(&["tenant", "quota", "unmapped", "--tokens-per-month=9"])?,
        1,
        &["does not exist"],
    )
}

fn check_denials(company: &Company, member: &str) -> Result<()> {
    let admin = company.sign_in("olga", "olga", "ops")?;
    let trusts_code = json!({ "name": "m", "model": "o/m", "engine_args": ["--trust-remote-code"] });

    company.call("POST /console/people/revoke", member, &json!({ "name": "olga" }))?;
    company.call("POST /console/models/add", &admin, &trusts_code)?;
    company.try_sign_in(json!({ "sub": "eve", "email": "eve", "groups": ["sales"] }))?;
    company.call("POST /console/models/remove", "hfs_guessed", &json!({ "name": TINY_MODEL }))?;

    for (action, outcome, name) in [
        ("RevokePerson", "not_allowed", "mallory"),
        ("EditDeployment", "not_allowed", "user olga"),
        ("SignIn", "not_allowed", "eve"),
        ("RemoveModel", "unauthenticated", "anonymous"),
        ("SignIn", "ok", "mallory"),
    ] {
        let is_it = |entry: &Value| {
            let has_address = entry["address"] == "127.0.0.1";
            entry["action"] == action
                && entry["outcome"] == outcome
                && has_address
                && entry.to_string().contains(name)
        };
        let what = format!("the entry of {action} by {name}, with its address");
        company
            .cluster
            .wait_for(&what, |_| company.audit().is_ok_and(|entries| entries.iter().any(is_it)))?;
    }

    Ok(())
}

#[test]
fn a_members_changes_are_validated_limited_and_recorded_apart() -> Result<()> {
    let company = Company::start("")?;
    let member = company.sign_in("mallory", "mallory", "staff")?;
    let leaked = company.create_key(&member)?;
    check_denials(&company, &member)?;

    // The bucket gains one change a minute, so the attempts are many more than it holds.
    let too_long = json!({ "name": "a-pasted-text".repeat(100), "days": 1 });
    let attempts = (0..100).map(|_| Ok(company.call("POST /console/keys", &member, &too_long)?.0));
    let statuses: Vec<u16> = attempts.collect::<Result<_>>()?;
    assert_eq!(statuses[0], 409);
    assert!(statuses.contains(&429), "{statuses:?}");

    assert_eq!(company.call("POST /console/keys/revoke", &member, &json!({ "id": leaked.id }))?.0, 200);
    company.create_key(&company.sign_in("bob", "bob", "staff")?)?;

    let data_dir = company.cluster.data_dir().join("coordinator-1");
    let search = |text: &str, folder: &str| {
        let found = Command::new("grep").args(["-rlF", text]).arg(data_dir.join(folder)).output()?;
        anyhow::Ok(String::from_utf8(found.stdout)?)
    };
    assert!(fs::exists(data_dir.join("records/audit"))?);
    assert_eq!(search("a-pasted-text", "")?, "", "a refused name is stored");
    assert_eq!(search("mallory", "records/audit")?, "", "a member's action is among those of the admins");

    company.run(&["console", "revoke", "mallory"])?;
    let is_revocation = |entry: &Value| entry["action"] == "RevokePerson" && entry["outcome"] == "ok";
    assert!(
        company.audit()?.iter().any(|entry| is_revocation(entry) && entry.to_string().contains("mallory"))
    );

    company.run(&["tenant", "erase", "acme", "--yes"])?;
    assert_eq!(search("mallory", "records")?, "", "a member's name outlasts the erasure of the tenant");
    Ok(())
}
