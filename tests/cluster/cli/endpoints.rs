//! Clients on machines that have only some of the cluster's files.
//!
//! Goal: endpoints and credentials suffice for the commands, the sidecar and the library, and the
//! size limits come from the cluster. A node's certificate reads the status, and nothing else.
//! Method: a directory for each machine, with copies of the files that it would have.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tandem_client::{
    Client, ClientConfig, ClusterAnswer, ClusterRefusal, ClusterRequest, block_on,
};
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::message::SettingsRequest;

use crate::cluster::harness::sidecar::Sidecar;
use crate::cluster::harness::{
    BINARY, Finished, RECOVERY_TIMEOUT, TestCluster, client, until_healthy, wait,
};

/// Above the default limit.
const VALUE_BYTES: usize = 2_500_000;

/// A directory that is the working directory of commands.
struct Host {
    directory: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl Host {
    fn new(cluster: &TestCluster, name: &str) -> Host {
        let directory = cluster.directory().join(name);
        fs::create_dir_all(directory.join("certs")).expect("the directory is writable");
        Host { directory, variables: Vec::new() }
    }

    /// Has the file names of cert-manager, and the four variables.
    fn pod(cluster: &TestCluster, stem: &str) -> Host {
        let mut host = Host::new(cluster, &format!("pod-{stem}"));
        for (variable, from, to) in [
            ("TANDEM_CACERT", "ca.pem".to_owned(), "ca.crt"),
            ("TANDEM_CERT", format!("{stem}.pem"), "tls.crt"),
            ("TANDEM_KEY", format!("{stem}.key"), "tls.key"),
        ] {
            host.copy(&cluster.config().certs().join(from), to);
            host.variables.push((variable, to.to_owned()));
        }
        // The first endpoint does not respond, like a standby.
        let address = cluster.config().meta().client_advertise;
        host.variables.push(("TANDEM_ENDPOINTS", format!("127.0.0.1:1,{address}")));
        host
    }

    /// Has `cluster.toml`, the CA certificate and the files of one identity.
    fn with_file(cluster: &TestCluster, stem: &str) -> Host {
        let host = Host::new(cluster, &format!("host-{stem}"));
        host.copy(cluster.config().path(), "cluster.toml");
        for name in ["ca.pem".to_owned(), format!("{stem}.pem"), format!("{stem}.key")] {
            host.copy(&cluster.config().certs().join(&name), &format!("certs/{name}"));
        }
        host
    }

    fn copy(&self, from: &Path, to: &str) {
        fs::copy(from, self.directory.join(to)).expect("the file exists");
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.directory.join(name), content).expect("the directory is writable");
    }

    fn command(&self) -> Command {
        let mut command = Command::new(BINARY);
        command.current_dir(&self.directory).envs(self.variables.clone()).stdin(Stdio::null());
        command.env("TANDEM_TIMEOUT", "60s");
        command
    }

    /// Asserts the exit code and a part of the output of a command line, and returns its stdout.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, part: &str) -> String {
        let output = Finished::run(self.command().args(line.split(' '))).assert_code(code);
        assert!(output.stdout.contains(part) || output.stderr.contains(part), "{output:?}");
        output.stdout
    }
}

fn spec() -> ClusterSpec {
    ClusterSpec { key_sets: 4, ..ClusterSpec::in_memory() }
}

#[test]
fn a_client_needs_only_endpoints_and_credentials() {
    let mut cluster = TestCluster::create(&spec());
    cluster.append_config("[limits]\nvalue_bytes_max = \"3MiB\"");
    let (app, admin) = (Host::pod(&cluster, "client-app"), Host::pod(&cluster, "admin-ops"));
    app.expect("get a --timeout 100ms", 3, "cannot reach the cluster");
    let sidecar = Sidecar::spawn(&mut app.command(), cluster.directory().join("redis.sock"));
    cluster.start_all().expect("the cluster starts");
    app.expect("wait --ready", 0, "");

    let value = "x".repeat(VALUE_BYTES);
    app.write("large.tsv", &format!("large\t{value}\n"));
    app.expect("import large.tsv", 0, "");
    assert_eq!(app.expect("get large", 0, "").trim_end().len(), VALUE_BYTES);
    app.write("larger", &value.repeat(2));
    app.expect("put larger --file larger", 5, "3145728");

    app.expect("admin config show", 5, "only an administrator");
    app.expect("get large --as ops", 2, "remove either --as or --cert");
    app.expect("status --endpoints https://localhost:2379", 2, "not a URL");
    app.expect("get large --cert missing.crt", 2, "missing.crt: cannot read");
    admin.expect("admin config diff", 2, "needs a complete cluster.toml");
    let settings = admin.expect("admin config show --toml", 0, "[[server]]");
    admin.write("settings.toml", &format!("{settings}[[client]]\nname = 'new'\n"));
    admin.expect("admin config apply settings.toml", 0, "+ client.new\napplied");
    admin.expect("admin meta migrate --to etcd", 2, "needs the complete cluster.toml");
    admin.expect("admin revoke tls.crt", 5, "your own certificate");
    admin.expect("admin debug-bundle bundle", 0, "status.json");
    // A flag overrides a variable.
    app.write("other.toml", "endpoints = ['127.0.0.1:1']");
    app.expect("--config other.toml status --timeout 100ms", 3, "");

    let laptop = Host::with_file(&cluster, "admin-ops");
    laptop.expect("stat large", 0, "");
    laptop.expect("status --as app", 2, "this machine has certificates for: ops");
    let address = cluster.config().meta().client_advertise;
    laptop.write("cluster.toml", &format!("endpoints = ['{address}']"));
    laptop.expect("stat large", 0, "");

    let config = ClientConfig::new()
        .endpoints(address.to_string())
        .cacert(app.directory.join("ca.crt"))
        .cert(app.directory.join("tls.crt"))
        .key(app.directory.join("tls.key"));
    let library = Client::from_config(&config).and_then(|it| it.connect()).expect("valid options");
    let session = library.session().with_timeout(RECOVERY_TIMEOUT);
    let read = block_on(session.get("large")).expect("the cluster is ready");
    assert_eq!(read.item.map(|it| it.value.len()), Some(VALUE_BYTES));
    assert_eq!(library.limits().value_bytes_max, 3 << 20);

    // The sidecar learns the limits and the servers before its first command.
    let mut redis = sidecar.connect();
    wait::until_contains("3145728", || redis.ask_text(&["CONFIG", "GET", "proto-max-bulk-len"]));
    assert_eq!(redis.ask_raw(&["APPEND", "large", "x"]), b":2500001\r\n");
    cluster.kill(Role::Meta).expect("the metaserver runs");
    block_on(session.put("small", "1")).expect("the servers do not need the metaserver");
}

#[test]
fn an_admin_does_not_replace_a_client_whose_files_are_missing() {
    let cluster = TestCluster::create(&spec());
    let host = Host::with_file(&cluster, "admin-ops");
    let config = ClientConfig::new().file(host.directory.join("cluster.toml"));
    let error = Client::from_config(&config).expect_err("there is no client").to_string();
    assert!(error.contains("this machine has certificates for: ops"), "{error}");
    assert!(Client::from_config(&config.identity("ops")).is_ok());
    host.expect("--resp unix:redis.sock", 3, "this machine has certificates for: ops");

    host.copy(&cluster.config().certs().join("client-app.pem"), "certs/client-app.pem");
    host.expect("get a", 2, "client-app.key: cannot read");

    fs::remove_file(host.directory.join("certs/client-app.pem")).expect("the file exists");
    host.write("cluster.toml", "endpoints = ['127.0.0.1:1']");
    host.expect("--resp unix:redis.sock", 3, "an admin is never the default");
}

#[test]
fn a_private_key_in_place_of_its_path_is_not_printed() {
    let cluster = TestCluster::create(&spec());
    let mut host = Host::pod(&cluster, "client-app");
    let key = fs::read_to_string(host.directory.join("tls.key")).expect("the file exists");
    let secret = key.lines().nth(1).expect("a line of Base64");
    host.variables.push(("TANDEM_KEY", key.clone()));
    host.expect("get a", 2, "--key (TANDEM_KEY): the value is PEM text");
    for line in ["get a", "admin debug-bundle bundle", "--help", "get --help"] {
        let output = host.command().args(line.split(' ')).output().expect("the binary starts");
        assert!(!format!("{output:?}").contains(secret), "{line}");
    }

    let builder = Client::builder(cluster.config(), "app").expect("the client is listed");
    let Err(error) = builder.credentials("tls.crt", &key).connect() else { panic!("connected") };
    let error = error.to_string();
    assert!(error.contains("not its contents") && !error.contains(secret), "{error}");

    let host = Host::with_file(&cluster, "client-app");
    let text = cluster.config_text();
    host.write("cluster.toml", &format!("{text}\n# {}\n", key.replace('\n', " ")));
    host.expect("admin debug-bundle bundle --timeout 100ms", 0, "cluster.toml: omitted");
}

#[test]
fn a_wrong_port_or_ca_file_is_explained() {
    let (cluster, other) = (TestCluster::start(&spec()), TestCluster::create(&spec()));
    until_healthy(&client(&cluster));
    let (host, meta) = (Host::pod(&cluster, "client-app"), cluster.config().meta());
    // The standard input is /dev/null.
    host.expect("get a --cacert /dev/stdin", 2, "must be a regular file");
    host.copy(&other.config().ca_file(), "other.crt");
    for (options, part) in [
        (format!("--endpoints {}", meta.advertise), "clients use the port of `client_listen`"),
        (format!("--endpoints {} --cacert other.crt", meta.client_advertise), "(--cacert or"),
    ] {
        let line = format!("get a --timeout 500ms {options}");
        wait::until_contains(part, || Finished::run(host.command().args(line.split(' '))).stderr);
    }
}

#[test]
fn the_certificate_of_a_node_reads_only_the_status() {
    let cluster = TestCluster::start_healthy(&spec());
    for stem in ["server-2", "meta"] {
        let host = Host::with_file(&cluster, stem);
        host.expect("wait --ready", 0, "");
        host.expect("status -o json", 0, "servers");
        host.expect("get a", 2, "only a node's certificate");
        host.expect("admin drain 1", 2, "only a node's certificate");
        let pod = Host::pod(&cluster, stem);
        pod.expect("wait --ready", 0, "");
        pod.expect("put a b", 2, "can only read the status");

        // The cluster enforces this too.
        let file = |extension| cluster.config().certs().join(stem).with_extension(extension);
        let builder = Client::builder(cluster.config(), "ops").expect("the admin is listed");
        let node = builder.credentials(file("pem"), file("key")).connect().expect("valid files");
        let show = ClusterRequest::Settings(SettingsRequest::Show);
        let refused = ClusterAnswer::Refused(ClusterRefusal::NotAdministrator);
        for request in [show, ClusterRequest::QUERY_RUN] {
            assert_eq!(block_on(node.request(request, RECOVERY_TIMEOUT)), Ok(refused.clone()));
        }
        let session = node.session().with_timeout(std::time::Duration::from_millis(100));
        wait::until_contains("cannot open Client connections", || {
            block_on(session.get("a")).expect_err("a node cannot read keys");
            node.last_failure().unwrap_or_default()
        });
    }
}
