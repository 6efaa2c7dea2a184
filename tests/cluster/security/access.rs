//! Access control with `[access]`.
//!
//! Goal: new rules take effect on every server without a restart, including for operations in
//! progress. A client without permissions can do nothing, and administrators can do everything.
//! Method: add, change and remove rules in the file of a running cluster.

use std::time::Duration;

use tandem::client::{Client, Error, Operation, Session, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec};

use crate::cluster::harness::{TestCluster, metrics, one_server, wait};
use crate::cluster::monitoring::start_monitored;

/// Enough keys to reach every server.
const KEYS: usize = 100;

fn put(session: &Session, key: String) -> Result<(), Error> {
    block_on(session.put(key, "1")).map(drop)
}

/// Waits until the writes of keys with this prefix have the expected result on all servers.
fn until_puts(session: &Session, prefix: &str, is_expected: impl Fn(&Result<(), Error>) -> bool) {
    wait::until("the rules and quotas of clients", Duration::from_secs(30), || {
        let mut results = (0..KEYS).map(|number| put(session, format!("{prefix}{number}")));
        results.find(|it| !is_expected(it)).map_or(Ok(()), |it| Err(format!("{prefix}: {it:?}")))
    });
}

/// Waits until all servers allow, or refuse, writes of keys with this prefix.
fn until(client: &Client, prefix: &str, is_allowed: bool) {
    until_puts(&client.session(), prefix, |result| match result {
        Ok(()) => is_allowed,
        Err(error) => !is_allowed && error.is_forbidden(),
    });
}

#[test]
fn clients_are_limited_by_the_access_rules() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let session = client.session();
    put(&session, "other/1".to_owned()).expect("there are no rules");
    let mut watch = session.watch("other/", WatchFrom::Now);
    block_on(watch.ready()).expect("there are no rules");
    let before = cluster.config_text();
    let mut change = |rules: &str| {
        cluster.rewrite(&format!("{before}\n{rules}\n")).expect("a valid configuration");
    };

    change(&format!("[access]\n{CLIENT} = {{ read = [\"shared/\"], write = [\"app/\"] }}"));
    until(&client, "other/", false);
    until(&client, "app/", true);
    let ended = block_on(watch.next()).expect_err("the watch is over");
    assert!(ended.is_forbidden(), "{ended}");
    block_on(session.get("shared/1")).expect("it may read this");
    assert!(put(&session, "shared/1".to_owned()).is_err_and(|it| it.is_forbidden()));
    assert!(block_on(session.get("other/1")).is_err_and(|it| it.is_forbidden()));

    // Revoke all permissions of the client.
    change(&format!("[access]\n{CLIENT} = {{}}\n\"*\" = {{ write = [\"\"] }}"));
    until(&client, "app/", false);
    assert!(block_on(session.get("shared/1")).is_err_and(|it| it.is_forbidden()));

    change("");
    until(&client, "other/", true);

    change("[access]");
    until(&client, "other/", false);
    assert_eq!(cluster.run(ADMIN, &["get", "other/1"]).stdout, "1");
    let refused = cluster.run(CLIENT, &["get", "other/1"]);
    let message = &refused.stderr;
    assert!(message.contains("under [access] in cluster.toml"), "{message}");
    assert!(!refused.is_success());
}

#[test]
fn a_client_above_its_rate_is_throttled() {
    let (mut cluster, client, port) = start_monitored(one_server(16));
    let rules = format!("[access]\n{CLIENT} = {{ write = [\"app/\"], requests = 10 }}");
    cluster.append_config(&rules);
    until(&client, "other/", false);
    let session = client.session();
    let refusals = || {
        metrics::metric(port + 1, "tandem_answers_total{outcome=\"refused\"}").expect("a counter")
    };
    let before = refusals();
    // One batch of three times the burst. The limiter's unit tests check the exact rate.
    let write = |number| Operation::Put { key: format!("app/{number}").into(), value: "1".into() };
    let session = session.with_timeout(Duration::from_secs(60));
    for result in block_on(session.batch((0..30).map(write).collect())) {
        result.expect("the client retries a throttled write");
    }
    assert!(refusals() > before, "the server throttled no request");
}

#[test]
fn a_client_cannot_exceed_its_quota() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let session = client.session();
    let store = |prefix: &str, numbers: std::ops::Range<usize>| {
        for number in numbers {
            let put = session.put(format!("{prefix}{number}"), vec![0; 100 << 10]);
            block_on(put).expect("it is below its quota");
        }
    };
    // Data from before the rule counts. Other prefixes, replicas and overwritten values do not.
    store("app/large-", 0..6);
    store("other/large-", 0..20);
    let rules =
        format!("[access]\n{CLIENT} = {{ write = [\"app/\", \"app/l\"], stored = \"1MiB\" }}");
    cluster.append_config(&rules);
    until(&client, "other/", false);
    store("app/large-", 0..11);
    until_puts(&session, "app/", |result| result.as_ref().is_err_and(|it| it.is_over_quota()));
    block_on(session.get("app/large-0")).expect("it may read");
    block_on(session.delete("app/large-0")).expect("it may delete");
    until_puts(&session, "app/", |result| result.is_ok());
}
