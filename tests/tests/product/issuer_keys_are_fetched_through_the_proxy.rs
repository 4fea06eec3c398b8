//! A coordinator fetches the keys of a token issuer through the proxy in `HTTPS_PROXY`, except from hosts in `NO_PROXY`.

use anyhow::Result;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::stand_in_hub::StandInHub;

#[test]
fn the_proxy_gets_a_tunnel_request_for_each_issuer_that_is_not_exempt() -> Result<()> {
    // Any server that records its requests will do as the proxy.
    let proxy = StandInHub::start()?;
    let data_dir = new_data_dir()?;
    let model = write_tiny_model(data_dir.path())?;
    let variables =
        [("https_proxy", ""), ("HTTPS_PROXY", proxy.endpoint.as_str()), ("NO_PROXY", "direct.invalid")];
    let cluster = TestCluster::start_in(
        data_dir,
        &["--coordinators", "1", "--nodes", "1", "--model", &model],
        &variables,
    )?;

    let issuers = ["direct.invalid", "issuer.invalid"]
        .map(|host| format!("{{ issuer = '{host}', audience = 'helixflow', keys = 'https://{host}/keys' }}"));
    cluster.configure_coordinators(&format!("issuers = [{}]", issuers.join(", ")))?;
    cluster.wait_for("a request at the proxy", |_| !proxy.state().requests.is_empty())?;

    let requests = proxy.state().requests.clone();
    assert!(requests.iter().all(|request| request == "CONNECT issuer.invalid:443"), "{requests:?}");

    Ok(())
}
