//! Goal: an operator can create, renew and check certificates, never overwrites one by mistake, and
//! is warned of every problem that would fail a connection.
//! Method: run the real binary in a temporary directory with a cluster.toml, corrupt one file at a
//! time, and check the output.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use tandem_certs::{
    Authority, CertificateInfo, IssueOptions, Level, LockedDirectory, Pem, Validity, check, init,
    issue_leaf, make_ca,
};
use tandem_config::{ClusterConfig, loopback_example};
use tandem_protocol::identity::Identity;

const DAY: Duration = Duration::from_secs(86_400);

/// A directory with a cluster.toml, removed on drop.
struct Fixture {
    directory: PathBuf,
}

impl Fixture {
    /// `test` must be unique among the tests.
    fn new(test: &str) -> Fixture {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(test);
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory).expect("a directory");
        fs::write(directory.join("cluster.toml"), loopback_example("demo", 2, 4700))
            .expect("written");
        Fixture { directory }
    }

    /// A fixture with all certificates already issued.
    fn initialized(test: &str) -> Fixture {
        let fixture = Fixture::new(test);
        init(&fixture.config(), IssueOptions::default()).expect("certificates");
        fixture
    }

    fn config(&self) -> ClusterConfig {
        ClusterConfig::load(self.directory.join("cluster.toml")).expect("a good example")
    }

    fn run(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_tandem-certs"))
            .args(arguments)
            .current_dir(&self.directory)
            .output()
            .expect("the binary runs")
    }

    /// The output of a run, which must succeed.
    fn success(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// The standard error of a run, which must fail with exit code 1.
    fn failure(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    }

    /// The findings of `check`, which must fail.
    fn problems(&self) -> String {
        let output = self.run(&["check"]);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    #[track_caller]
    fn assert_fails(&self, arguments: &[&str], message: &str) {
        assert_contains(&self.failure(arguments), message);
    }

    #[track_caller]
    fn assert_problem(&self, message: &str) {
        assert_contains(&self.problems(), message);
    }

    fn remove(&self, files: &[&str]) {
        for file in files {
            fs::remove_file(self.certs(file)).expect("removed");
        }
    }

    fn certs(&self, file: &str) -> PathBuf {
        self.directory.join("certs").join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.certs(file)).expect("readable")
    }

    fn mode(&self, file: &str) -> u32 {
        fs::metadata(self.certs(file)).expect("the file exists").permissions().mode() & 0o777
    }

    fn authority(&self) -> Authority {
        let pem = Pem { certificate: self.read("ca.pem"), key: self.read("ca.key") };
        Authority::from_pem(pem).expect("a CA")
    }

    /// Overwrites the certificate and key named `stem`.
    fn put(&self, stem: &str, pem: &Pem) {
        fs::write(self.certs(&format!("{stem}.pem")), &pem.certificate).expect("written");
        fs::write(self.certs(&format!("{stem}.key")), &pem.key).expect("written");
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // The next run removes leftovers.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
}

fn identity(text: &str) -> Identity {
    text.parse().expect("an identity")
}

fn year() -> Validity {
    Validity::from_now(DAY * 365).expect("a good validity")
}

#[test]
fn init_makes_every_file_and_check_finds_no_problem() {
    let fixture = Fixture::new("init_makes_everything");
    let printed = fixture.success(&["init"]);
    assert_eq!(printed.matches("created  ").count(), 6, "{printed}");
    assert_eq!(fixture.success(&["check"]), "All 6 certificates of cluster \"demo\" are valid.\n");
    assert_eq!(fixture.success(&["check", "-o", "json"]), "[]\n");
    assert_eq!(fixture.mode(""), 0o700);
    for stem in ["ca", "meta", "server-1", "server-2", "client-app", "admin-ops"] {
        assert_eq!(fixture.mode(&format!("{stem}.key")), 0o600, "{stem}.key");
        assert_eq!(fixture.mode(&format!("{stem}.pem")), 0o644, "{stem}.pem");
    }
    let files = fs::read_dir(fixture.certs("")).expect("the directory");
    assert_eq!(files.count(), 12, "no temporary files remain");
}

#[test]
fn init_creates_only_missing_files() {
    let fixture = Fixture::initialized("init_keeps");
    let before = fixture.read("server-1.pem");
    fixture.remove(&["meta.pem", "meta.key"]);
    let printed = fixture.success(&["init"]);
    assert_contains(&printed, "created  certs/meta.pem");
    assert_contains(&printed, "kept     certs/server-1.pem");
    assert_eq!(fixture.read("server-1.pem"), before);
    fixture.success(&["check"]);
}

#[test]
fn force_renews_the_leaves_and_never_the_ca() {
    let fixture = Fixture::initialized("force_renews");
    let (ca, leaf) = (fixture.read("ca.pem"), fixture.read("server-1.pem"));
    fixture.success(&["init", "--force", "--validity", "90d"]);
    assert_eq!(fixture.read("ca.pem"), ca);
    assert_ne!(fixture.read("server-1.pem"), leaf);
    let info = CertificateInfo::read(&fixture.read("server-1.pem")).expect("readable");
    assert_eq!(info.days_left(tandem_os::clock::wall_clock()), 89);
    fixture.success(&["check"]);
}

#[test]
fn init_rejects_an_incomplete_pair_and_a_missing_ca() {
    let fixture = Fixture::initialized("init_refuses");
    fixture.remove(&["server-1.key"]);
    let message = fixture.failure(&["init"]);
    assert_contains(&message, "only one of certs/server-1.pem and");
    assert_contains(&message, "tandem-certs issue server 1 --force");
    fixture.success(&["issue", "server", "1", "--force"]);

    fs::rename(fixture.certs("ca.key"), fixture.certs("kept")).expect("moved");
    fixture.success(&["init"]);
    fixture.assert_fails(&["issue", "client", "new"], "requires the CA key; restore certs/ca.key");

    fixture.remove(&["ca.pem"]);
    fixture.assert_fails(&["init"], "certs/meta.pem exists, but its CA is missing");
    assert!(!fixture.certs("ca.pem").exists(), "a refusal changes nothing");
}

#[test]
fn issue_makes_one_leaf_and_replaces_none() {
    let fixture = Fixture::initialized("issue_makes_one");
    fixture.assert_fails(&["issue", "server", "1"], "certs/server-1.pem or its key already exists");
    let printed = fixture.success(&["issue", "server", "7"]);
    assert_contains(&printed, "created  certs/server-7.pem for tandem://demo/server/7");
    assert_contains(&printed, "cluster.toml does not list this identity yet");
    fixture.assert_fails(&["issue", "server", "x"], "invalid server ID \"x\"");
    let before = fixture.read("meta.pem");
    fixture.success(&["issue", "meta", "--force"]);
    assert_ne!(fixture.read("meta.pem"), before);
}

#[test]
fn usage_errors_are_reported() {
    let fixture = Fixture::new("mistakes");
    assert_eq!(fixture.run(&["issue", "boss", "1"]).status.code(), Some(2));
    assert_eq!(fixture.run(&["issue", "server"]).status.code(), Some(2));
    assert_eq!(fixture.run(&["show"]).status.code(), Some(2));
    let message = fixture.failure(&["init", "--config", "other.toml"]);
    assert_eq!(message.matches("No such file").count(), 1, "{message}");
    assert_contains(&message, "cannot read the configuration file other.toml");
    fixture.assert_fails(
        &["issue", "server", "1"],
        "no CA certificate at certs/ca.pem; create a CA with: tandem-certs init",
    );
    for (validity, problem) in [("0s", "out of range"), ("3651d", "after its CA")] {
        fixture.assert_fails(&["init", "--validity", validity], problem);
        fixture.assert_fails(
            &["show", "--all"],
            "has no certificates; create them with: tandem-certs init",
        );
    }
}

#[test]
fn check_finds_missing_files() {
    let fixture = Fixture::initialized("check_missing");
    fixture.remove(&["server-1.key", "server-2.pem", "meta.pem", "meta.key"]);
    let message = fixture.problems();
    assert_contains(&message, "certs/server-1.key: the file is missing\n");
    assert_contains(&message, "certs/server-2.pem: the file is missing\n");
    assert_contains(&message, "certs/meta.pem: the certificate and its key are missing\n");
    assert_contains(&message, "remedy: tandem-certs issue server 1 --force");
    assert_eq!(message.matches("problem: ").count(), 3, "{message}");
}

#[test]
fn check_needs_only_the_files_of_this_machine() {
    let fixture = Fixture::initialized("check_local");
    fixture.remove(&["ca.key", "server-1.pem", "server-1.key", "admin-ops.pem", "admin-ops.key"]);
    assert!(fixture.problems().contains("server-1.pem"), "the metaserver spawns this server");
    fixture.remove(&["meta.pem", "meta.key"]);
    let printed = fixture.success(&["check"]);
    assert!(printed.ends_with("are valid: ca, server-2, client-app.\n"), "{printed}");
    assert_eq!(fixture.run(&["check", "--all"]).status.code(), Some(1));
    fixture.remove(&["server-2.key"]);
    fixture.assert_problem("server-2.key: the file is missing");

    fs::write(fixture.directory.join("cluster.toml"), "endpoints = ['meta']").expect("written");
    assert!(fixture.success(&["check"]).ends_with("are valid: ca, client-app.\n"));
    fixture.put("ca", make_ca("demo", year()).expect("a CA").pem());
    fixture.assert_problem("client-app.pem: not valid");
}

#[test]
fn check_finds_exposed_and_mismatched_keys() {
    let fixture = Fixture::initialized("check_keys");
    fs::set_permissions(fixture.certs("meta.key"), Permissions::from_mode(0o640)).expect("set");
    let message = fixture.problems();
    assert_contains(
        &message,
        "certs/meta.key: the private key is accessible to other users (mode 640)",
    );
    assert_contains(&message, "remedy: chmod 600 certs/meta.key");
    fs::set_permissions(fixture.certs("meta.key"), Permissions::from_mode(0o600)).expect("set");
    fixture.success(&["check"]);
    fs::write(fixture.certs("meta.key"), fixture.read("server-1.key")).expect("written");
    fixture.assert_problem("meta.key: the key does not match its certificate");
    fs::write(fixture.certs("meta.key"), "nonsense").expect("written");
    fixture.assert_problem("meta.key: no private key in PEM format");
}

#[test]
fn check_finds_wrong_identities_and_foreign_authorities() {
    let fixture = Fixture::initialized("check_identities");
    let other = issue_leaf(&fixture.authority(), &identity("tandem://demo/server/2"), year());
    fixture.put("server-1", &other.expect("a leaf"));
    fixture.assert_problem("issued to [\"tandem://demo/server/2\"], not to tandem://demo/server/1");
    let foreign = make_ca("demo", year()).expect("a CA");
    let leaf = issue_leaf(&foreign, &identity("tandem://demo/server/1"), year()).expect("a leaf");
    fixture.put("server-1", &leaf);
    fixture.assert_problem("certs/server-1.pem: not valid for TLS client authentication");
    // A server's certificate under a client's name may accept connections, and names the server.
    let server = issue_leaf(&fixture.authority(), &identity("tandem://demo/server/1"), year());
    let server = server.expect("a leaf");
    fixture.put("server-1", &server);
    fixture.put("client-app", &server);
    fixture.assert_problem("server authentication, which is not allowed for the role client");
    // The reverse: a client's certificate cannot act as a server.
    let client = issue_leaf(&fixture.authority(), &identity("tandem://demo/client/app"), year());
    let client = client.expect("a leaf");
    fixture.put("client-app", &client);
    fixture.put("server-1", &client);
    fixture.assert_problem("certs/server-1.pem: not valid for TLS server authentication");
}

#[test]
fn check_finds_the_ca_of_another_cluster() {
    let fixture = Fixture::initialized("check_other_cluster");
    fixture.put("ca", make_ca("other", year()).expect("a CA").pem());
    fixture.assert_problem("the CA belongs to cluster \"other\", not \"demo\"");
    fixture.assert_fails(&["issue", "server", "3"], "is the CA of cluster \"other\", not \"demo\"");
}

#[test]
fn an_external_ca_chain_is_accepted() {
    let fixture = Fixture::initialized("check_company");
    let named = |organization: &str, name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationName, organization);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    };
    let (root_key, key) =
        (KeyPair::generate().expect("a key"), KeyPair::generate().expect("a key"));
    let root = named("Example", "Example Root").self_signed(&root_key).expect("a root");
    let issuer = Issuer::from_ca_cert_pem(&root.pem(), root_key).expect("it may sign");
    let issuing = named("demo", "Example Issuing").signed_by(&key, &issuer).expect("an issuer");
    let issuing = Pem { certificate: issuing.pem(), key: key.serialize_pem() };
    let authority = Authority::from_pem(issuing.clone()).expect("it may sign");
    let config = fixture.config();
    fixture.remove(&["ca.key"]);
    fs::write(fixture.certs("ca.pem"), root.pem()).expect("written");
    for identity in config.identities() {
        let leaf = issue_leaf(&authority, &identity, year()).expect("a leaf");
        let certificate = format!("{}{}", leaf.certificate, issuing.certificate);
        fixture.put(&identity.file_stem(), &Pem { certificate, ..leaf });
    }
    let findings = check(&config, tandem_os::clock::wall_clock());
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn check_reports_expiry_at_the_given_time() {
    let fixture = Fixture::initialized("check_expiry");
    let config = fixture.config();
    let now = tandem_os::clock::wall_clock();
    assert!(check(&config, now).is_empty());
    assert!(check(&config, now + DAY * 334).is_empty());
    let soon = check(&config, now + DAY * 336);
    assert_eq!(soon.len(), 5, "the leaves, not the CA");
    assert!(soon.iter().all(|finding| finding.level == Level::Warning), "{soon:?}");
    let late = check(&config, now + DAY * 366);
    assert_eq!(late.len(), 5);
    for finding in &late {
        assert_eq!(finding.level, Level::Problem, "{finding:?}");
        assert!(finding.problem.starts_with("the certificate expired at "), "{finding:?}");
        assert!(finding.remedy.contains("--force --config "), "{finding:?}");
    }
    let early = check(&config, now - DAY);
    assert_eq!(early.len(), 6);
    assert!(early[0].problem.starts_with("the certificate is not valid before "), "{early:?}");
}

#[test]
fn an_expired_leaf_is_found_and_renewed() {
    let fixture = Fixture::initialized("expired_leaf");
    let now = tandem_os::clock::wall_clock();
    let past = Validity { not_before: now - DAY * 2, not_after: now - DAY };
    let leaf = issue_leaf(&fixture.authority(), &identity("tandem://demo/admin/ops"), past);
    fixture.put("admin-ops", &leaf.expect("a leaf"));
    let message = fixture.problems();
    assert_contains(&message, "certs/admin-ops.pem: the certificate expired at ");
    assert_contains(&message, "remedy: tandem-certs issue admin ops --force");
    fixture.success(&["issue", "admin", "ops", "--force"]);
    fixture.success(&["check"]);
}

#[test]
fn a_renewal_prints_the_ids_of_the_old_and_the_new_certificate() {
    let fixture = Fixture::initialized("ids");
    let id = || {
        let json = fixture.success(&["show", "certs/server-1.pem", "-o", "json"]);
        let shown: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        shown[0]["id"].as_str().expect("an ID").to_owned()
    };
    for command in [&["issue", "server", "1", "--force"][..], &["init", "--force"]] {
        let (old, printed, new) = (id(), fixture.success(command), id());
        assert_contains(&printed, &format!("  ID {new}\n         replaces ID {old}\n"));
        assert!(fixture.success(&["show", "--all"]).contains(&new));
    }
}

#[test]
fn show_prints_the_content_of_certificates() {
    let fixture = Fixture::initialized("show");
    let table = fixture.success(&["show", "--all"]);
    assert_eq!(table.lines().count(), 7, "{table}");
    assert_contains(&table, "tandem://demo/client/app");
    let json = fixture.success(&["show", "certs/server-1.pem", "-o", "json"]);
    let shown: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(shown[0]["uris"][0], "tandem://demo/server/1");
    assert_eq!(shown[0]["days_left"], 364);
    assert_eq!(shown[0]["ca"], false);
    fixture.assert_fails(&["show", "cluster.toml"], "no certificate in PEM format");
}

#[test]
fn two_processes_do_not_write_at_once() {
    let fixture = Fixture::initialized("two_processes");
    let held = LockedDirectory::lock(fixture.config().certs()).expect("the lock");
    fixture.assert_fails(&["init"], "certs is locked by another process; retry");
    drop(held);
    fixture.success(&["init"]);
}

#[test]
fn check_rejects_a_leaf_as_the_ca() {
    let fixture = Fixture::initialized("leaf_as_ca");
    fs::copy(fixture.certs("server-1.pem"), fixture.certs("ca.pem")).expect("a copy");
    let message = fixture.problems();
    assert_contains(&message, "certs/ca.pem: not a CA certificate");
    assert_contains(&message, "remedy: replace the file with the certificate of the issuing CA");
}

#[test]
fn a_ca_is_rotated_in_three_steps() {
    let fixture = Fixture::initialized("succession");
    let (old, key) = (fixture.read("ca.pem"), fixture.read("ca.key"));
    fixture.success(&["add-ca"]);
    let both = fixture.read("ca.pem");
    assert!(
        both.contains(old.trim_end()) && both.matches("BEGIN CERTIFICATE").count() == 2,
        "{both}"
    );
    assert_ne!(fixture.read("ca.key"), key);
    fixture.success(&["check"]);
    fixture.assert_fails(&["add-ca"], "already contains 2 CAs");
    let message = fixture.failure(&["retire-ca"]);
    assert_contains(&message, "certs/meta.pem is still signed by an old CA");
    assert_contains(&message, "tandem-certs issue meta 1 --force");
    assert_eq!(fixture.read("ca.pem"), both);
    fixture.success(&["init", "--force"]);
    fixture.success(&["check"]);
    fixture.success(&["retire-ca"]);
    fixture.success(&["check"]);
    let new = fixture.read("ca.pem");
    assert!(both.contains(new.trim_end()) && !new.contains(old.trim_end()), "{new}");
    assert!(!fixture.certs("ca-before.key").exists());
}

#[test]
fn a_ca_rotation_can_be_cancelled() {
    let fixture = Fixture::initialized("given_up");
    let old = fixture.read("ca.pem");
    fixture.success(&["add-ca"]);
    fs::rename(fixture.certs("ca-before.key"), fixture.certs("ca.key")).expect("renamed");
    fixture.success(&["retire-ca"]);
    fixture.success(&["check"]);
    assert_eq!(fixture.read("ca.pem").trim_end(), old.trim_end());
}

#[test]
fn a_key_that_add_ca_did_not_save_is_kept() {
    let fixture = Fixture::initialized("foreign_key");
    fs::write(fixture.certs("ca-before.key"), "another key").expect("written");
    fixture.assert_fails(&["add-ca"], "ca-before.key exists");
    fixture.success(&["retire-ca"]);
    assert_eq!(fixture.read("ca-before.key"), "another key");
}

#[test]
fn the_version_names_the_commit() {
    let output = Fixture::new("version").run(&["--version"]);
    let text = String::from_utf8_lossy(&output.stdout);
    let commit = text.strip_prefix(&format!("tandem-certs {} (", env!("CARGO_PKG_VERSION")));
    let commit = commit.and_then(|it| it.strip_suffix(")\n")).expect("a commit in parentheses");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    if let Some(given) = option_env!("TANDEM_COMMIT").filter(|it| !it.is_empty()) {
        assert_eq!(commit, given);
    } else if root.join(".git").exists() {
        assert!(commit.len() == 7 && commit.bytes().all(|it| it.is_ascii_hexdigit()), "{text}");
    } else {
        assert_eq!(commit, "unknown commit");
    }
}

#[test]
fn redis_certificates_take_part_in_renewals_checks_and_rotations() {
    let fixture = Fixture::initialized("redis");
    let text = |file: &str| fs::read_to_string(fixture.certs(file)).expect("readable");
    assert_contains(&fixture.success(&["issue-redis", "node.example"]), "created");
    assert_contains(&fixture.success(&["issue-redis", "node.example"]), "kept");
    assert_contains(&fixture.success(&["issue-redis", "node.example", "10.0.0.1"]), "created");
    fixture.assert_fails(&["issue-redis", "node:6378"], "is not a host");
    let old = ["redis-node.example.pem", "redis-node.example.key"].map(|file| (file, text(file)));
    // A certificate from elsewhere is not the tool's to renew.
    let own = text("meta.pem");
    fs::write(fixture.certs("redis-own.pem"), &own).expect("written");

    fixture.success(&["add-ca"]);
    fixture.success(&["init", "--force"]);
    assert_contains(&fixture.success(&["show", "--all"]), "(Redis at node.example 10.0.0.1)");
    assert_eq!(text("redis-own.pem"), own);
    let restore_old = || {
        old.iter().for_each(|(file, text)| fs::write(fixture.certs(file), text).expect("written"));
    };
    restore_old();
    fixture.assert_fails(&["retire-ca"], "redis-node.example.pem is still signed by an old CA");
    fixture.success(&["init", "--force"]);
    fixture.success(&["retire-ca"]);
    fixture.success(&["check"]);
    restore_old();
    fixture.assert_problem("issue-redis 'node.example' '10.0.0.1' --force");
}
