//! A client certificate that expires while the client is connected.
//!
//! Goal: open connections continue. New connections with the expired certificate fail with an
//! explanation. A renewed certificate works immediately, without a restart.
//! Method: issue a certificate that is valid for a few seconds, and later a second one. Each
//! command opens a new connection, and reports the result.

use std::time::Duration;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{CLIENT, ClusterSpec};

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, wait};

const SHORT: Duration = Duration::from_secs(3);
const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn an_expired_certificate_keeps_its_connections_but_opens_no_new_ones() {
    let cluster = TestCluster::start_healthy(&ClusterSpec::default());
    // On a slow machine the certificate may expire before the client has connected.
    let connected = wait::until("a connection before the expiry", 2 * RECOVERY_TIMEOUT, || {
        cluster.renew_client(CLIENT, SHORT).expect("a short-lived certificate");
        let options = ClientOptions::from_config(cluster.config(), CLIENT);
        let options = options.map_err(|error| error.to_string())?;
        let client = Client::connect(options).map_err(|error| error.to_string())?;
        let put = block_on(client.session().with_timeout(SHORT).put("key", "before"));
        put.map(|_| client).map_err(|error| error.to_string())
    });
    let session = connected.session();
    wait::until("the refusal of an expired certificate", RECOVERY_TIMEOUT, || {
        let got = cluster.run(CLIENT, &["get", "key"]);
        if !got.is_success() && got.stderr.contains("expired") { Ok(()) } else { Err(got.stderr) }
    });
    block_on(session.put("key", "after")).expect("open connections continue");
    cluster.renew_client(CLIENT, DAY).expect("a certificate for a day");
    assert_eq!(cluster.run_ok(CLIENT, &["get", "key"]).trim_end(), "after");
}
