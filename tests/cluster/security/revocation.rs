//! Certificate revocation.
//!
//! Goal: a revoked certificate of any role, or a client whose `[[client]]` section is deleted,
//! loses its open connections and stays locked out across restarts. Its holder gets an explanation,
//! and can return with a new certificate. `certificate_renewal` covers a retired CA.
//! Method: run `admin revoke` and edit `cluster.toml` on a running cluster.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tandem::client::{Client, ClientOptions, WatchFrom, block_on};
use tandem_local::{ADMIN, CLIENT, ClusterSpec, Load, Role};
use tandem_net::PeerCertificate;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{CertificateId, ClusterAnswer, ClusterRequest};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    Finished, RECOVERY_TIMEOUT, TestCluster, client, one_server, until_healthy, until_progress,
    wait,
};

/// Enough keys to reach every server.
const KEYS: usize = 30;

const OTHERS: &str = "\n[[client]]\nname = \"shop\"\n\n[[admin]]\nname = \"root\"\n";

/// A running cluster with a second client and a second administrator.
fn start(plan: &ClusterSpec) -> TestCluster {
    let mut cluster = TestCluster::create(plan);
    cluster.append_config(OTHERS);
    cluster.start_all().expect("the process starts");
    until_healthy(&client(&cluster));
    cluster
}

fn connect(cluster: &TestCluster, name: &str) -> Client {
    let options = ClientOptions::from_config(cluster.config(), name).expect("it is listed");
    Client::connect(options).expect("valid credentials")
}

fn file(cluster: &TestCluster, stem: &str) -> String {
    let path: PathBuf = cluster.config().certs().join(format!("{stem}.pem"));
    path.to_str().expect("UTF-8").to_owned()
}

fn id(cluster: &TestCluster, stem: &str) -> String {
    let pem = fs::read(file(cluster, stem)).expect("a certificate file");
    PeerCertificate::from_pem(&pem).expect("a certificate").id.to_string()
}

fn run(cluster: &TestCluster, name: &str, arguments: &[&str]) -> Finished {
    cluster.run(name, &[&["--timeout", "30s"], arguments].concat())
}

/// Runs `admin revoke`, which must succeed, and returns its JSON.
fn revoke(cluster: &TestCluster, arguments: &[&str]) -> Value {
    let output = run(cluster, ADMIN, &[&["-o", "json", "admin", "revoke"], arguments].concat());
    serde_json::from_str(&output.assert_code(0).stdout).expect("JSON")
}

#[track_caller]
fn assert_fails(cluster: &TestCluster, name: &str, arguments: &[&str], code: i32, cause: &str) {
    let errors = run(cluster, name, arguments).assert_code(code).stderr;
    assert!(errors.contains(cause), "{arguments:?}: {errors}");
}

/// Waits until every server accepts, or refuses, the writes of `client`.
fn until_writes(client: &Client, are_accepted: bool) {
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    wait::until("the revocations on every server", RECOVERY_TIMEOUT, || {
        (0..KEYS).try_for_each(|key| match block_on(session.put(key.to_string(), "1")) {
            Ok(_) if are_accepted => Ok(()),
            Err(error) if !are_accepted && error.is_forbidden() => Ok(()),
            other => Err(format!("{other:?}")),
        })
    });
}

fn renew(cluster: &TestCluster, identity: &Identity) {
    cluster.renew(identity, Duration::from_secs(86_400)).expect("a new certificate");
}

#[test]
fn revoked_clients_and_admins_stay_locked_out_across_restarts() {
    let mut cluster = start(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
    let (shop, root, app) =
        (connect(&cluster, "shop"), connect(&cluster, "root"), client(&cluster));
    until_writes(&shop, true);
    until_healthy(&root);
    let mut watch = shop.session().watch("quiet/", WatchFrom::Now);
    block_on(watch.ready()).expect("it is not revoked yet");

    let (shop_id, root_id) = (id(&cluster, "client-shop"), id(&cluster, "admin-root"));
    let revoked = revoke(&cluster, &[&file(&cluster, "client-shop")]);
    assert_eq!((&revoked["id"], &revoked["holder"]), (&json!(shop_id), &json!("client/shop")));
    assert_eq!(revoked["not_enforced_by"], json!([]));
    assert_eq!(revoke(&cluster, &["--id", &root_id])["already_revoked"], false);
    assert_eq!(revoke(&cluster, &["--id", &root_id])["already_revoked"], true);
    let ended = block_on(watch.next()).expect_err("its connections are closed");
    assert!(ended.is_forbidden(), "{ended}");
    until_writes(&shop, false);
    assert!(shop.revocation().is_some_and(|it| it.contains(&shop_id)));
    let refused = block_on(root.request(ClusterRequest::Status, RECOVERY_TIMEOUT));
    assert!(refused.is_err_and(|it| it.to_string().contains("admin/root is revoked")));

    let assert_locked_out = |cluster: &TestCluster| {
        until_healthy(&app);
        until_writes(&app, true);
        assert_fails(cluster, "shop", &["get", "1"], 5, "client/shop is revoked");
        assert_fails(cluster, "shop", &["wait", "--ready"], 5, "client/shop is revoked");
        assert_fails(cluster, "root", &["admin", "drain", "1"], 5, "admin/root is revoked");
        until_writes(&shop, false);
        assert_eq!(revoke(cluster, &["--list"])["certificates"].as_array().map(Vec::len), Some(2));
    };
    assert_locked_out(&cluster);
    cluster.kill(Role::Meta).expect("the process runs");
    cluster.start_meta().expect("the process starts");
    assert_locked_out(&cluster);
    cluster.kill_all().expect("the processes run");
    cluster.start_all().expect("the processes start");
    assert_locked_out(&cluster);

    renew(&cluster, &cluster.config().client_or_admin("shop").expect("it is listed"));
    until_writes(&shop, true);
    assert_eq!(shop.revocation(), None);
}

#[test]
fn a_revoked_server_or_metaserver_returns_with_a_new_certificate() {
    let cluster = start(&ClusterSpec { spawn: false, ..ClusterSpec::default() });
    let (client, server) = (client(&cluster), ServerId(2));
    let processes = cluster.processes().expect("a list");
    let until_linked = |expected: &[u16]| {
        wait::until("the servers' links to the metaserver", RECOVERY_TIMEOUT, || {
            match block_on(client.request(ClusterRequest::Credentials, RECOVERY_TIMEOUT)) {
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

    revoke(&cluster, &[&file(&cluster, "server-2")]);
    until_linked(&[1, 3]);
    until_writes(&client, true);
    let Finished { stdout: listed, stderr: warnings, .. } =
        run(&cluster, ADMIN, &["admin", "revoke", "--list"]);
    assert!(listed.contains("(server/2, expires 2"), "{listed}");
    assert!(warnings.contains("server 2 is unreachable or runs an older version"), "{warnings}");
    cluster.until_logged("server-2", &["rejected this server: certificate"]);
    renew(&cluster, &cluster.config().server_identity(server));
    until_linked(&[1, 2, 3]);
    until_healthy(&client);

    let meta = file(&cluster, "meta");
    assert_fails(
        &cluster,
        ADMIN,
        &["admin", "revoke", &meta],
        5,
        "active metaserver's certificate",
    );
    revoke(&cluster, &[&meta, "--force"]);
    until_linked(&[]);
    renew(&cluster, &cluster.config().meta_identity());
    until_linked(&[1, 2, 3]);
    until_healthy(&client);
    until_progress(&load, 20);
    load.finish(&client).expect("no acknowledged write is lost");
    assert_eq!(cluster.processes().expect("a list"), processes, "a process was restarted");
}

#[test]
fn deleting_a_client_locks_it_out_until_it_is_listed_again() {
    let mut cluster = start(&ClusterSpec::default());
    let shop = connect(&cluster, "shop");
    until_writes(&shop, true);
    // A client that was never listed is not affected.
    let mut options = ClientOptions::from_config(cluster.config(), CLIENT).expect("listed");
    let unlisted = format!("tandem://{}/client/guest", cluster.config().name());
    let unlisted: Identity = unlisted.parse().expect("an identity");
    renew(&cluster, &unlisted);
    let files = cluster.config().credential_files(&unlisted);
    (options.certificate, options.key) = (files.certificate, files.key);
    let guest = Client::connect(options).expect("valid credentials");

    let listed = cluster.config_text();
    cluster.rewrite(&listed.replace(OTHERS, "")).expect("a valid configuration");
    until_writes(&shop, false);
    assert!(shop.revocation().is_some_and(|it| it.contains("client/shop was removed")));
    assert_eq!(revoke(&cluster, &["--list"])["locked_out"], json!(["admin/root", "client/shop"]));
    until_writes(&guest, true);

    cluster.rewrite(&listed).expect("a valid configuration");
    until_writes(&shop, true);
}

#[test]
fn invalid_requests_are_rejected_and_revoke_nothing() {
    let cluster = start(&one_server(16));
    let own = file(&cluster, &format!("admin-{ADMIN}"));
    let config = cluster.config().path().to_str().expect("UTF-8");
    let foreign =
        TestCluster::create(&ClusterSpec { name: "other".to_owned(), ..ClusterSpec::default() });
    let pem = |stem| fs::read_to_string(file(&cluster, stem)).expect("a certificate file");
    let bundle = |name, text: String| {
        fs::write(file(&cluster, name), text).expect("a new file");
        file(&cluster, name)
    };
    let two = bundle("two", pem("client-shop") + &pem("ca") + &pem("admin-root"));
    let fingerprint = PeerCertificate::fingerprint(pem("client-shop").as_bytes());
    let fingerprint = CertificateId(fingerprint.expect("a certificate")).to_string();
    let correction = format!("its ID is {}", id(&cluster, "client-shop"));
    for (arguments, code, cause) in [
        (&[own.as_str()][..], 5, "your own certificate"),
        (&["--id", &id(&cluster, "meta")], 5, "active metaserver's certificate"),
        (&[&file(&cluster, "ca")], 2, "retire-ca"),
        (&["--id", &id(&cluster, "ca")], 2, "retire-ca"),
        (&[&file(&foreign, "server-1")], 2, "belongs to the cluster 'other'"),
        (&[&two], 2, "contains 2 process or client"),
        (&["--id", &fingerprint], 2, &correction),
        (&[config], 2, "contains no certificate"),
        (&[&file(&cluster, "missing")], 2, "cannot read"),
        (&["--id", "abc"], 2, "64 hexadecimal digits"),
    ] {
        assert_fails(&cluster, ADMIN, &[&["admin", "revoke"], arguments].concat(), code, cause);
    }
    let shop = file(&cluster, "client-shop");
    assert_fails(&cluster, CLIENT, &["admin", "revoke", &shop], 5, "only an administrator");
    assert_eq!(revoke(&cluster, &["--list"])["certificates"], json!([]));

    let chain = bundle("chain", pem("client-shop") + &pem("ca"));
    assert_eq!(revoke(&cluster, &[&chain])["holder"], "client/shop");
    for (id, warns) in [(id(&cluster, "admin-root"), false), ("1".repeat(64), true)] {
        let warnings =
            run(&cluster, ADMIN, &["admin", "revoke", "--id", &id]).assert_code(0).stderr;
        assert_eq!(warnings.contains("OpenSSL"), warns, "{warnings}");
    }

    revoke(&cluster, &[&own, "--force"]);
    assert_fails(&cluster, ADMIN, &["admin", "revoke", "--list"], 5, "is revoked");
}
