//! Logs and debug bundles.
//!
//! Goal: client and server log a request under the same ID, and a bundle has the cluster's logs,
//! metrics and status, but no keys or values.
//! Method: enable debug logging for a command and the servers, and serve metrics over TLS.

use tandem::client::block_on;
use tandem_local::{ADMIN, CLIENT, ClusterSpec, ports};

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, client, one_server, path_text, until_healthy, wait,
};

/// The request IDs in the log lines that contain `operation`.
fn requests(log: &str, operation: &str) -> Vec<String> {
    let named = log.lines().filter(|it| it.contains(operation) && !it.contains("slow request"));
    let names = named.filter_map(|it| it.split_once("\"request\":\"")?.1.split_once('"'));
    names.map(|(name, _)| name.to_owned()).collect()
}

#[test]
fn a_request_can_be_traced_through_a_debug_bundle() {
    let shown = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a key");
    let port = ports::consecutive(4).expect("free ports");
    let section = format!(
        "\n[metrics]\nlisten = \"127.0.0.1:{port}\"\ncertificate = \"m.pem\"\nkey = \"m.key\""
    );
    let mut cluster =
        TestCluster::create(&ClusterSpec { settings: vec![section], ..ClusterSpec::default() });
    let directory = cluster.directory().to_owned();
    let write = |name: &str, text: String| {
        std::fs::write(directory.join(name), text).expect("the write succeeds")
    };
    write("m.pem", shown.cert.pem());
    write("m.key", shown.signing_key.serialize_pem());
    let logs = [("TANDEM_LOG", "info,tandem=debug"), ("TANDEM_LOG_FORMAT", "json")];
    cluster.set_environment(logs.map(|(name, it)| (name.to_owned(), it.into())).to_vec());
    cluster.start_all().expect("the process starts");
    until_healthy(&client(&cluster));

    let mut put = cluster.client(CLIENT);
    put.args(["put", "secret key", "secret value"]).envs(logs);
    let reported = Finished::run(&mut put).stderr;
    let sent = requests(&reported, "\"operation\":\"put\"");
    assert_eq!(sent.len(), 1, "{reported}");

    let bundle = directory.join("bundle");
    cluster.run_ok(ADMIN, &["admin", "debug-bundle", path_text(&bundle)]);
    let read = |name: &str| std::fs::read_to_string(bundle.join(name)).expect(name);
    let heard: Vec<String> = (1..=3)
        .flat_map(|id| requests(&read(&format!("server-{id}.log")), "\"operation\":\"put\""))
        .collect();
    assert_eq!(heard, sent, "the server calls the request something else");
    assert!(read("metrics-meta.txt").contains("tandem_key_sets"));
    assert!(read("metrics-server-3.txt").contains("tandem_requests_total"));
    assert!(read("status.json").contains("\"servers\""), "{}", read("status.json"));
    assert!(!bundle.join("missing.txt").exists(), "{}", read("missing.txt"));
    for part in std::fs::read_dir(&bundle).expect("a directory") {
        let text = std::fs::read_to_string(part.expect("a file").path()).expect("valid UTF-8");
        assert!(!text.contains("secret"), "a key or a value is in {text}");
    }
}

#[test]
fn denied_keys_are_in_neither_the_log_nor_the_bundle() {
    let settings = vec![format!("\n[access]\n{CLIENT} = {{}}")];
    let (mut cluster, client) =
        TestCluster::start_with_client(&ClusterSpec { settings, ..one_server(16) });
    let path = cluster.config().servers()[0].state.join("server.log");
    let denied = "permission denied by [access]";
    let log = wait::until("the denied request in the log", RECOVERY_TIMEOUT, || {
        let outcome = block_on(client.session().get("secret"));
        let log = std::fs::read_to_string(&path).expect("the server has a log");
        if log.contains(denied) { Ok(log) } else { Err(format!("{outcome:?}")) }
    });
    assert!(!log.contains("secret"), "{log}");

    // The log of an earlier version, in both formats. The bundle's size limit cuts the first line.
    cluster.kill_all().expect("the processes run");
    let denied = "refused: [access] does not allow it";
    let text = format!("WARN {denied} client=\"app\" operation=\"get\"");
    let json = format!("{{\"message\":\"{denied}\",\"client\":\"app\",\"operation\":\"get\"");
    let long = "secret".repeat(1 << 20);
    let old =
        format!("{text} key=\"{long}\"\n{text} key=\"secret\"\n{json},\"key\":\"secret\"}}\nend\n");
    std::fs::write(&path, old).expect("the log is writable");
    let bundle = cluster.directory().join("bundle");
    cluster.run_ok(ADMIN, &["--timeout", "100ms", "admin", "debug-bundle", path_text(&bundle)]);
    let collected = std::fs::read_to_string(bundle.join("server-1.log")).expect("it is collected");
    assert!(collected == format!("{text}\n{json}}}\nend\n"), "{collected:.500}");
}

#[test]
fn a_failover_is_logged_as_one_line_for_all_key_sets() {
    let mut cluster =
        TestCluster::start(&ClusterSpec { spawn: false, key_sets: 64, ..ClusterSpec::default() });
    let client = client(&cluster);
    let status = until_healthy(&client);
    let victim = status.servers[0].id;
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    let primaries = configurations.filter(|it| it.primary.server == victim).count();
    cluster.kill(tandem_local::Role::Server(victim)).expect("a running server");
    let log = wait::until("summaries of all promotions", RECOVERY_TIMEOUT, || {
        let log = cluster.log("meta");
        let words = log.lines().filter(|it| it.contains("promoted")).flat_map(|it| it.split(' '));
        let counts = words.filter_map(|it| it.strip_prefix("count=")?.parse::<usize>().ok());
        if counts.sum::<usize>() >= primaries { Ok(log) } else { Err(log) }
    });
    assert!(log.matches("promoted").count() < primaries / 2, "{log}");
    assert!(!log.contains(" set="), "{log}");
}
