//! Certificate revocation on real processes.
//!
//! Goal: a revoked certificate of any role, or a deleted `[[client]]` section, loses its open
//! connections and stays locked out across restarts. Its holder learns why, and returns with a new
//! certificate. `renewal.rs` covers a retired CA.
//! Method: `admin revoke` and edits of `cluster.toml` on a running cluster.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::{Client, ClientOptions, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, Load, Plan, Role};
use tandem_net::PeerCertificate;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{CertificateId, ClusterAnswer, ClusterRequest};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{TestCluster, WHOLE, client, until_progress, until_whole, wait};

/// Enough keys to reach every server.
const KEYS: usize = 30;

const OTHERS: &str = "\n[[client]]\nname = \"shop\"\n\n[[admin]]\nname = \"root\"\n";

/// A running cluster with a second client and a second administrator.
fn start(plan: &Plan) -> TestCluster {
    let mut made = TestCluster::create(plan);
    let text = fs::read_to_string(made.cluster.config().path()).expect("the file");
    made.cluster.rewrite(&format!("{text}{OTHERS}")).expect("a good file");
    made.cluster.start_all().expect("it starts");
    until_whole(&client(&made));
    made
}

fn connect(made: &TestCluster, name: &str) -> Client {
    let options = ClientOptions::from_config(made.cluster.config(), name).expect("it is listed");
    Client::connect(options).expect("good credentials")
}

fn file(made: &TestCluster, stem: &str) -> String {
    let path: PathBuf = made.cluster.config().certs().join(format!("{stem}.pem"));
    path.to_str().expect("UTF-8").to_owned()
}

fn id(made: &TestCluster, stem: &str) -> String {
    let pem = fs::read(file(made, stem)).expect("a certificate file");
    PeerCertificate::from_pem(&pem).expect("a certificate").id.to_string()
}

/// The exit code, standard output and standard error of a command.
fn run(made: &TestCluster, name: &str, words: &[&str]) -> (Option<i32>, String, String) {
    let mut command = made.cluster.client(name);
    let output = command.args(["--timeout", "30s"]).args(words).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

/// Runs `admin revoke`, which must succeed, and returns its JSON.
fn revoke(made: &TestCluster, words: &[&str]) -> Value {
    let (code, out, errors) =
        run(made, ADMIN, &[&["-o", "json", "admin", "revoke"], words].concat());
    assert_eq!(code, Some(0), "{errors}");
    serde_json::from_str(&out).expect("JSON")
}

#[track_caller]
fn assert_fails(made: &TestCluster, name: &str, words: &[&str], code: i32, cause: &str) {
    let (found, _, errors) = run(made, name, words);
    assert!(found == Some(code) && errors.contains(cause), "{words:?}: {found:?} {errors}");
}

/// Waits until every server accepts, or refuses, the writes of `client`.
fn until_writes(client: &Client, are_accepted: bool) {
    let session = client.session().with_timeout(WHOLE);
    wait::until("the revocations on every server", WHOLE, || {
        (0..KEYS).try_for_each(|key| match block_on(session.put(key.to_string(), "1")) {
            Ok(_) if are_accepted => Ok(()),
            Err(error) if !are_accepted && error.is_forbidden() => Ok(()),
            other => Err(format!("{other:?}")),
        })
    });
}

fn renew(made: &TestCluster, identity: &Identity) {
    made.cluster.renew(identity, Duration::from_secs(86_400)).expect("a new certificate");
}

#[test]
fn revoked_clients_and_admins_stay_locked_out_across_restarts() {
    let mut made = start(&Plan { durable: true, spawn: false, ..Plan::default() });
    let (shop, root, app) = (connect(&made, "shop"), connect(&made, "root"), client(&made));
    until_writes(&shop, true);
    until_whole(&root);
    let mut watch = shop.session().watch("quiet/", WatchFrom::Now);
    block_on(watch.ready()).expect("it is not revoked yet");

    let (shop_id, root_id) = (id(&made, "client-shop"), id(&made, "admin-root"));
    let revoked = revoke(&made, &[&file(&made, "client-shop")]);
    assert_eq!((&revoked["id"], &revoked["holder"]), (&json!(shop_id), &json!("client/shop")));
    assert_eq!(revoked["not_enforced_by"], json!([]));
    assert_eq!(revoke(&made, &["--id", &root_id])["already_revoked"], false);
    assert_eq!(revoke(&made, &["--id", &root_id])["already_revoked"], true);
    let ended = block_on(watch.next()).expect_err("its connections are closed");
    assert!(ended.is_forbidden(), "{ended}");
    until_writes(&shop, false);
    assert!(shop.revocation().is_some_and(|it| it.contains(&shop_id)));
    let refused = block_on(root.request(ClusterRequest::Status, WHOLE));
    assert!(refused.is_err_and(|it| it.to_string().contains("admin/root is revoked")));

    let assert_locked_out = |made: &TestCluster| {
        until_whole(&app);
        until_writes(&app, true);
        assert_fails(made, "shop", &["get", "1"], 5, "client/shop is revoked");
        assert_fails(made, "shop", &["wait", "--ready"], 5, "client/shop is revoked");
        assert_fails(made, "root", &["admin", "drain", "1"], 5, "admin/root is revoked");
        until_writes(&shop, false);
        assert_eq!(revoke(made, &["--list"])["certificates"].as_array().map(Vec::len), Some(2));
    };
    assert_locked_out(&made);
    made.cluster.kill(Role::Meta).expect("it runs");
    made.cluster.start_meta().expect("it starts");
    assert_locked_out(&made);
    made.cluster.kill_all().expect("they run");
    made.cluster.start_all().expect("they start");
    assert_locked_out(&made);

    renew(&made, &made.cluster.config().client_or_admin("shop").expect("it is listed"));
    until_writes(&shop, true);
    assert_eq!(shop.revocation(), None);
}

#[test]
fn a_revoked_server_or_metaserver_returns_with_a_new_certificate() {
    let made = start(&Plan { durable: true, spawn: false, ..Plan::default() });
    let (client, server) = (client(&made), ServerId(2));
    let processes = made.cluster.processes().expect("a list");
    let until_linked = |expected: &[u16]| {
        wait::until("the servers' links to the metaserver", WHOLE, || {
            match block_on(client.request(ClusterRequest::Credentials, WHOLE)) {
                Ok(ClusterAnswer::Credentials(report))
                    if report.servers.iter().map(|it| &it.0.0).eq(expected) =>
                {
                    Ok(())
                }
                other => Err(format!("{other:?}")),
            }
        });
    };
    let mut load = Load::new();
    load.join(&client, "a", 2);

    revoke(&made, &[&file(&made, "server-2")]);
    until_linked(&[1, 3]);
    until_writes(&client, true);
    let (_, listed, warnings) = run(&made, ADMIN, &["admin", "revoke", "--list"]);
    assert!(listed.contains("(server/2, expires 2"), "{listed}");
    assert!(warnings.contains("server 2 is unreachable or runs an older version"), "{warnings}");
    wait::until("the cause in the server's log", WHOLE, || {
        let log = made.cluster.directory().join("logs/server-2.log");
        let log = fs::read_to_string(log).expect("the server has a log");
        if log.contains("rejected this server: certificate") { Ok(()) } else { Err(log) }
    });
    renew(&made, &made.cluster.config().server_identity(server));
    until_linked(&[1, 2, 3]);
    until_whole(&client);

    let meta = file(&made, "meta");
    assert_fails(&made, ADMIN, &["admin", "revoke", &meta], 5, "active metaserver's certificate");
    revoke(&made, &[&meta, "--force"]);
    until_linked(&[]);
    renew(&made, &made.cluster.config().meta_identity());
    until_linked(&[1, 2, 3]);
    until_whole(&client);
    until_progress(&load, 20);
    load.finish(&client).expect("no acknowledged write is lost");
    assert_eq!(made.cluster.processes().expect("a list"), processes, "a process was restarted");
}

#[test]
fn deleting_a_client_locks_it_out_until_it_is_listed_again() {
    let mut made = start(&Plan::default());
    let shop = connect(&made, "shop");
    until_writes(&shop, true);
    // A client that was never listed is not affected.
    let mut options = ClientOptions::from_config(made.cluster.config(), CLIENT).expect("listed");
    let unlisted = format!("tandem://{}/client/guest", made.cluster.config().name());
    let unlisted: Identity = unlisted.parse().expect("an identity");
    renew(&made, &unlisted);
    let files = made.cluster.config().credential_files(&unlisted);
    (options.certificate, options.key) = (files.certificate, files.key);
    let guest = Client::connect(options).expect("good credentials");

    let listed = fs::read_to_string(made.cluster.config().path()).expect("the file");
    made.cluster.rewrite(&listed.replace(OTHERS, "")).expect("a good file");
    until_writes(&shop, false);
    assert!(shop.revocation().is_some_and(|it| it.contains("client/shop was removed")));
    assert_eq!(revoke(&made, &["--list"])["locked_out"], json!(["admin/root", "client/shop"]));
    until_writes(&guest, true);

    made.cluster.rewrite(&listed).expect("a good file");
    until_writes(&shop, true);
}

#[test]
fn mistakes_are_refused_and_revoke_nothing() {
    let made = start(&Plan { servers: 1, replicas: 1, ..Plan::default() });
    let own = file(&made, &format!("admin-{ADMIN}"));
    let config = made.cluster.config().path().to_str().expect("UTF-8");
    let foreign = TestCluster::create(&Plan { name: "other".to_owned(), ..Plan::default() });
    let pem = |stem| fs::read_to_string(file(&made, stem)).expect("a certificate file");
    let bundle = |name, text: String| {
        fs::write(file(&made, name), text).expect("a new file");
        file(&made, name)
    };
    let two = bundle("two", pem("client-shop") + &pem("ca") + &pem("admin-root"));
    let fingerprint = PeerCertificate::fingerprint(pem("client-shop").as_bytes());
    let fingerprint = CertificateId(fingerprint.expect("a certificate")).to_string();
    let correction = format!("its ID is {}", id(&made, "client-shop"));
    for (words, code, cause) in [
        (&[own.as_str()][..], 5, "your own certificate"),
        (&["--id", &id(&made, "meta")], 5, "active metaserver's certificate"),
        (&[&file(&made, "ca")], 2, "retire-ca"),
        (&["--id", &id(&made, "ca")], 2, "retire-ca"),
        (&[&file(&foreign, "server-1")], 2, "belongs to the cluster 'other'"),
        (&[&two], 2, "contains 2 process or client"),
        (&["--id", &fingerprint], 2, &correction),
        (&[config], 2, "contains no certificate"),
        (&[&file(&made, "missing")], 2, "cannot read"),
        (&["--id", "abc"], 2, "64 hexadecimal digits"),
    ] {
        assert_fails(&made, ADMIN, &[&["admin", "revoke"], words].concat(), code, cause);
    }
    let shop = file(&made, "client-shop");
    assert_fails(&made, CLIENT, &["admin", "revoke", &shop], 5, "only an administrator");
    assert_eq!(revoke(&made, &["--list"])["certificates"], json!([]));

    let chain = bundle("chain", pem("client-shop") + &pem("ca"));
    assert_eq!(revoke(&made, &[&chain])["holder"], "client/shop");
    for (id, warns) in [(id(&made, "admin-root"), false), ("1".repeat(64), true)] {
        let (code, _, warnings) = run(&made, ADMIN, &["admin", "revoke", "--id", &id]);
        assert_eq!((code, warnings.contains("OpenSSL")), (Some(0), warns), "{warnings}");
    }

    revoke(&made, &[&own, "--force"]);
    assert_fails(&made, ADMIN, &["admin", "revoke", "--list"], 5, "is revoked");
}
