//! A client's certificate that expires while the client is connected.
//!
//! Goal: an open session continues. New connections with the expired certificate fail, and the
//! client is told why. A renewed certificate is used at once, without a restart of any process.
//! Method: a cluster on loopback gives its client a certificate for a few seconds, and later
//! another one. Each command that opens a connection reports the result.

use std::time::Duration;

use tandem::client::{Client, ClientOptions, block_on};
use tandem_local::{CLIENT, Plan};

use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole, wait};

const SHORT: Duration = Duration::from_secs(3);
const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn a_certificate_that_expires_ends_no_session_and_opens_no_other() {
    let made = TestCluster::start(&Plan::default());
    until_whole(&client(&made));
    // On a slow machine the certificate may expire before the client has connected.
    let connected = wait::until("a connection before the expiry", 2 * WHOLE, || {
        made.cluster.renew_client(CLIENT, SHORT).expect("a short-lived certificate");
        let options = ClientOptions::from_config(made.cluster.config(), CLIENT);
        let options = options.map_err(|error| error.to_string())?;
        let client = Client::connect(options).map_err(|error| error.to_string())?;
        let put = block_on(client.session().with_timeout(SHORT).put("key", "before"));
        put.map(|_| client).map_err(|error| error.to_string())
    });
    let session = connected.session();
    wait::until("the refusal of an expired certificate", WHOLE, || {
        let got = made.cluster.client(CLIENT).args(["get", "key"]).output().expect("it starts");
        let words = String::from_utf8_lossy(&got.stderr).into_owned();
        if !got.status.success() && words.contains("expired") { Ok(()) } else { Err(words) }
    });
    block_on(session.put("key", "after")).expect("open connections continue");
    made.cluster.renew_client(CLIENT, DAY).expect("a certificate for a day");
    let got = made.cluster.client(CLIENT).args(["get", "key"]).output().expect("it starts");
    assert!(got.status.success(), "{}", String::from_utf8_lossy(&got.stderr));
    assert_eq!(String::from_utf8_lossy(&got.stdout).trim_end(), "after");
}
