//! Goal: a person can make, renew and check certificates, loses none by mistake, and is told about
//! every problem that would make a connection fail.
//! Method: run the real binary on a cluster.toml in a folder of its own, damage one file at a time,
//! and read the output.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use tandem_certs::{
    Authority, Facts, Folder, Issue, Level, Pem, Validity, check, init, issue_leaf, make_ca,
};
use tandem_config::{ClusterConfig, loopback_example};
use tandem_protocol::identity::Identity;

const DAY: Duration = Duration::from_secs(86_400);

/// A folder with a cluster.toml, removed at the end.
struct Place {
    folder: PathBuf,
}

impl Place {
    /// `test` must be unique among the tests.
    fn new(test: &str) -> Place {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(test);
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a folder");
        fs::write(folder.join("cluster.toml"), loopback_example("demo", 2, 4700)).expect("written");
        Place { folder }
    }

    /// A place with all its certificates.
    fn filled(test: &str) -> Place {
        let place = Place::new(test);
        init(&place.config(), Issue::default()).expect("certificates");
        place
    }

    fn config(&self) -> ClusterConfig {
        ClusterConfig::load(self.folder.join("cluster.toml")).expect("a good example")
    }

    fn run(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_tandem-certs"))
            .args(arguments)
            .current_dir(&self.folder)
            .output()
            .expect("the binary runs")
    }

    /// The output of a run, which must succeed.
    fn done(&self, arguments: &[&str]) -> String {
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

    fn certs(&self, file: &str) -> PathBuf {
        self.folder.join("certs").join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.certs(file)).expect("readable")
    }

    fn mode(&self, file: &str) -> u32 {
        fs::metadata(self.certs(file)).expect("there").permissions().mode() & 0o777
    }

    fn authority(&self) -> Authority {
        let pem = Pem { certificate: self.read("ca.pem"), key: self.read("ca.key") };
        Authority::from_pem(pem).expect("a CA")
    }

    /// Replaces the pair of `stem` by `pem`.
    fn put(&self, stem: &str, pem: &Pem) {
        fs::write(self.certs(&format!("{stem}.pem")), &pem.certificate).expect("written");
        fs::write(self.certs(&format!("{stem}.key")), &pem.key).expect("written");
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // The next run removes leftovers.
        let _ = fs::remove_dir_all(&self.folder);
    }
}

fn identity(text: &str) -> Identity {
    text.parse().expect("an identity")
}

fn year() -> Validity {
    Validity::from_now(DAY * 365).expect("a good validity")
}

#[test]
fn init_makes_every_file_and_check_finds_no_problem() {
    let place = Place::new("init_makes_everything");
    let printed = place.done(&["init"]);
    assert_eq!(printed.matches("created  ").count(), 6, "{printed}");
    assert_eq!(place.done(&["check"]), "All 6 certificates of cluster \"demo\" are valid.\n");
    assert_eq!(place.done(&["check", "-o", "json"]), "[]\n");
    assert_eq!(place.mode(""), 0o700);
    for stem in ["ca", "meta", "server-1", "server-2", "client-app", "admin-ops"] {
        assert_eq!(place.mode(&format!("{stem}.key")), 0o600, "{stem}.key");
        assert_eq!(place.mode(&format!("{stem}.pem")), 0o644, "{stem}.pem");
    }
    let files = fs::read_dir(place.certs("")).expect("the folder");
    assert_eq!(files.count(), 12, "nothing is left beside the pairs");
}

#[test]
fn init_keeps_what_is_there_and_makes_what_is_missing() {
    let place = Place::filled("init_keeps");
    let before = place.read("server-1.pem");
    fs::remove_file(place.certs("meta.pem")).expect("removed");
    fs::remove_file(place.certs("meta.key")).expect("removed");
    let printed = place.done(&["init"]);
    assert!(printed.contains("created  certs/meta.pem"), "{printed}");
    assert!(printed.contains("kept     certs/server-1.pem"), "{printed}");
    assert_eq!(place.read("server-1.pem"), before);
    place.done(&["check"]);
}

#[test]
fn force_renews_the_leaves_and_never_the_ca() {
    let place = Place::filled("force_renews");
    let (ca, leaf) = (place.read("ca.pem"), place.read("server-1.pem"));
    place.done(&["init", "--force", "--validity", "90d"]);
    assert_eq!(place.read("ca.pem"), ca);
    assert_ne!(place.read("server-1.pem"), leaf);
    let facts = Facts::read(&place.read("server-1.pem")).expect("readable");
    assert_eq!(facts.days_left(tandem_os::clock::wall_clock()), 89);
    place.done(&["check"]);
}

#[test]
fn init_refuses_half_a_pair_and_a_missing_ca() {
    let place = Place::filled("init_refuses");
    fs::remove_file(place.certs("server-1.key")).expect("removed");
    let said = place.failure(&["init"]);
    assert!(said.contains("only one of certs/server-1.pem and"), "{said}");
    assert!(said.contains("tandem-certs issue server 1 --force"), "{said}");
    place.done(&["issue", "server", "1", "--force"]);

    fs::rename(place.certs("ca.key"), place.certs("kept")).expect("moved");
    place.done(&["init"]);
    let said = place.failure(&["issue", "client", "new"]);
    assert!(said.contains("requires the CA key; restore certs/ca.key"), "{said}");

    fs::remove_file(place.certs("ca.pem")).expect("removed");
    let said = place.failure(&["init"]);
    assert!(said.contains("certs/meta.pem exists, but its CA is missing"), "{said}");
    assert!(!place.certs("ca.pem").exists(), "a refusal changes nothing");
}

#[test]
fn issue_makes_one_leaf_and_replaces_none() {
    let place = Place::filled("issue_makes_one");
    let said = place.failure(&["issue", "server", "1"]);
    assert!(said.contains("certs/server-1.pem or its key already exists"), "{said}");
    let printed = place.done(&["issue", "server", "7"]);
    assert!(
        printed.contains("created  certs/server-7.pem for tandem://demo/server/7"),
        "{printed}"
    );
    assert!(printed.contains("cluster.toml does not list this identity yet"), "{printed}");
    let said = place.failure(&["issue", "server", "x"]);
    assert!(said.contains("invalid server ID \"x\""), "{said}");
    let before = place.read("meta.pem");
    place.done(&["issue", "meta", "--force"]);
    assert_ne!(place.read("meta.pem"), before);
}

#[test]
fn mistakes_on_the_command_line_are_named() {
    let place = Place::new("mistakes");
    assert_eq!(place.run(&["issue", "boss", "1"]).status.code(), Some(2));
    assert_eq!(place.run(&["issue", "server"]).status.code(), Some(2));
    assert_eq!(place.run(&["show"]).status.code(), Some(2));
    let said = place.failure(&["init", "--config", "other.toml"]);
    assert_eq!(said.matches("No such file").count(), 1, "{said}");
    assert!(said.contains("cannot read the configuration file other.toml"), "{said}");
    let said = place.failure(&["issue", "server", "1"]);
    assert!(
        said.contains("no CA certificate at certs/ca.pem; create a CA with: tandem-certs init"),
        "{said}"
    );
    for (validity, problem) in [("0s", "out of range"), ("3651d", "after its CA")] {
        let said = place.failure(&["init", "--validity", validity]);
        assert!(said.contains(problem), "{said}");
        let said = place.failure(&["show", "--all"]);
        assert!(
            said.contains("has no certificates; create them with: tandem-certs init"),
            "{said}"
        );
    }
}

#[test]
fn check_finds_missing_files() {
    let place = Place::filled("check_missing");
    fs::remove_file(place.certs("server-1.key")).expect("removed");
    fs::remove_file(place.certs("server-2.pem")).expect("removed");
    fs::remove_file(place.certs("meta.pem")).expect("removed");
    fs::remove_file(place.certs("meta.key")).expect("removed");
    let said = place.problems();
    assert!(said.contains("certs/server-1.key: the file is missing\n"), "{said}");
    assert!(said.contains("certs/server-2.pem: the file is missing\n"), "{said}");
    assert!(said.contains("certs/meta.pem: the certificate and its key are missing\n"), "{said}");
    assert!(said.contains("remedy: tandem-certs issue server 1 --force"), "{said}");
    assert_eq!(said.matches("problem: ").count(), 3, "{said}");
}

#[test]
fn check_finds_keys_that_others_may_read_or_that_fit_nothing() {
    let place = Place::filled("check_keys");
    fs::set_permissions(place.certs("meta.key"), Permissions::from_mode(0o640)).expect("set");
    let said = place.problems();
    assert!(
        said.contains("certs/meta.key: the private key is accessible to other users (mode 640)"),
        "{said}"
    );
    assert!(said.contains("remedy: chmod 600 certs/meta.key"), "{said}");
    fs::set_permissions(place.certs("meta.key"), Permissions::from_mode(0o600)).expect("set");
    place.done(&["check"]);
    fs::write(place.certs("meta.key"), place.read("server-1.key")).expect("written");
    let said = place.problems();
    assert!(said.contains("meta.key: the key does not match its certificate"), "{said}");
    fs::write(place.certs("meta.key"), "nonsense").expect("written");
    let said = place.problems();
    assert!(said.contains("meta.key: no private key in PEM format"), "{said}");
}

#[test]
fn check_finds_wrong_identities_and_foreign_authorities() {
    let place = Place::filled("check_identities");
    let other = issue_leaf(&place.authority(), &identity("tandem://demo/server/2"), year());
    place.put("server-1", &other.expect("a leaf"));
    let said = place.problems();
    assert!(
        said.contains("issued to [\"tandem://demo/server/2\"], not to tandem://demo/server/1"),
        "{said}"
    );
    let foreign = make_ca("demo", year()).expect("a CA");
    let leaf = issue_leaf(&foreign, &identity("tandem://demo/server/1"), year()).expect("a leaf");
    place.put("server-1", &leaf);
    let said = place.problems();
    assert!(said.contains("certs/server-1.pem: not valid for TLS client authentication"), "{said}");
    // A server's certificate under a client's name may accept connections, and names the server.
    let server = issue_leaf(&place.authority(), &identity("tandem://demo/server/1"), year());
    let server = server.expect("a leaf");
    place.put("server-1", &server);
    place.put("client-app", &server);
    let said = place.problems();
    assert!(
        said.contains("server authentication, which is not allowed for the role client"),
        "{said}"
    );
    // The reverse: a client's certificate cannot act as a server.
    let client = issue_leaf(&place.authority(), &identity("tandem://demo/client/app"), year());
    let client = client.expect("a leaf");
    place.put("client-app", &client);
    place.put("server-1", &client);
    let said = place.problems();
    assert!(said.contains("certs/server-1.pem: not valid for TLS server authentication"), "{said}");
}

#[test]
fn check_finds_the_ca_of_another_cluster() {
    let place = Place::filled("check_other_cluster");
    place.put("ca", make_ca("other", year()).expect("a CA").pem());
    let said = place.problems();
    assert!(said.contains("the CA belongs to cluster \"other\", not \"demo\""), "{said}");
    let said = place.failure(&["issue", "server", "3"]);
    assert!(said.contains("is the CA of cluster \"other\", not \"demo\""), "{said}");
}

#[test]
fn the_authorities_of_a_company_are_accepted() {
    let place = Place::filled("check_company");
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
    let config = place.config();
    fs::remove_file(place.certs("ca.key")).expect("it is there");
    fs::write(place.certs("ca.pem"), root.pem()).expect("written");
    for identity in config.identities() {
        let leaf = issue_leaf(&authority, &identity, year()).expect("a leaf");
        let certificate = format!("{}{}", leaf.certificate, issuing.certificate);
        place.put(&identity.file_stem(), &Pem { certificate, ..leaf });
    }
    let findings = check(&config, tandem_os::clock::wall_clock());
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn check_reports_what_expires_by_the_given_clock() {
    let place = Place::filled("check_expiry");
    let config = place.config();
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
    let place = Place::filled("expired_leaf");
    let now = tandem_os::clock::wall_clock();
    let past = Validity { not_before: now - DAY * 2, not_after: now - DAY };
    let leaf = issue_leaf(&place.authority(), &identity("tandem://demo/admin/ops"), past);
    place.put("admin-ops", &leaf.expect("a leaf"));
    let said = place.problems();
    assert!(said.contains("certs/admin-ops.pem: the certificate expired at "), "{said}");
    assert!(said.contains("remedy: tandem-certs issue admin ops --force"), "{said}");
    place.done(&["issue", "admin", "ops", "--force"]);
    place.done(&["check"]);
}

#[test]
fn a_renewal_prints_the_ids_of_the_old_and_the_new_certificate() {
    let place = Place::filled("ids");
    let id = || {
        let json = place.done(&["show", "certs/server-1.pem", "-o", "json"]);
        let shown: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        shown[0]["id"].as_str().expect("an ID").to_owned()
    };
    for command in [&["issue", "server", "1", "--force"][..], &["init", "--force"]] {
        let (old, printed, new) = (id(), place.done(command), id());
        assert!(
            printed.contains(&format!("  ID {new}\n         replaces ID {old}\n")),
            "{printed}"
        );
        assert!(place.done(&["show", "--all"]).contains(&new));
    }
}

#[test]
fn show_prints_the_content_of_certificates() {
    let place = Place::filled("show");
    let table = place.done(&["show", "--all"]);
    assert_eq!(table.lines().count(), 7, "{table}");
    assert!(table.contains("tandem://demo/client/app"), "{table}");
    let json = place.done(&["show", "certs/server-1.pem", "-o", "json"]);
    let shown: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(shown[0]["uris"][0], "tandem://demo/server/1");
    assert_eq!(shown[0]["days_left"], 364);
    assert_eq!(shown[0]["ca"], false);
    let said = place.failure(&["show", "cluster.toml"]);
    assert!(said.contains("no certificate in PEM format"), "{said}");
}

#[test]
fn two_processes_do_not_write_at_once() {
    let place = Place::filled("two_processes");
    let held = Folder::lock(place.config().certs()).expect("the lock");
    let said = place.failure(&["init"]);
    assert!(said.contains("certs is locked by another process; retry"), "{said}");
    drop(held);
    place.done(&["init"]);
}

#[test]
fn check_refuses_a_leaf_in_the_place_of_the_ca() {
    let place = Place::filled("leaf_as_ca");
    fs::copy(place.certs("server-1.pem"), place.certs("ca.pem")).expect("a copy");
    let said = place.problems();
    assert!(said.contains("certs/ca.pem: not a CA certificate"), "{said}");
    assert!(
        said.contains("remedy: replace the file with the certificate of the issuing CA"),
        "{said}"
    );
}

#[test]
fn a_ca_is_replaced_in_three_steps() {
    let place = Place::filled("succession");
    let (old, key) = (place.read("ca.pem"), place.read("ca.key"));
    place.done(&["add-ca"]);
    let both = place.read("ca.pem");
    assert!(
        both.contains(old.trim_end()) && both.matches("BEGIN CERTIFICATE").count() == 2,
        "{both}"
    );
    assert_ne!(place.read("ca.key"), key);
    place.done(&["check"]);
    let said = place.failure(&["add-ca"]);
    assert!(said.contains("already contains 2 CAs"), "{said}");
    let said = place.failure(&["retire-ca"]);
    assert!(said.contains("certs/meta.pem is still signed by an old CA"), "{said}");
    assert!(said.contains("tandem-certs issue meta 1 --force"), "{said}");
    assert_eq!(place.read("ca.pem"), both);
    place.done(&["init", "--force"]);
    place.done(&["check"]);
    place.done(&["retire-ca"]);
    place.done(&["check"]);
    let new = place.read("ca.pem");
    assert!(both.contains(new.trim_end()) && !new.contains(old.trim_end()), "{new}");
    assert!(!place.certs("ca-before.key").exists());
}

#[test]
fn the_replacement_of_a_ca_can_be_cancelled() {
    let place = Place::filled("given_up");
    let old = place.read("ca.pem");
    place.done(&["add-ca"]);
    fs::rename(place.certs("ca-before.key"), place.certs("ca.key")).expect("renamed");
    place.done(&["retire-ca"]);
    place.done(&["check"]);
    assert_eq!(place.read("ca.pem").trim_end(), old.trim_end());
}

#[test]
fn a_key_that_add_ca_did_not_save_is_kept() {
    let place = Place::filled("foreign_key");
    fs::write(place.certs("ca-before.key"), "another key").expect("written");
    let said = place.failure(&["add-ca"]);
    assert!(said.contains("ca-before.key exists"), "{said}");
    place.done(&["retire-ca"]);
    assert_eq!(place.read("ca-before.key"), "another key");
}

#[test]
fn the_version_names_the_commit() {
    let output = Place::new("version").run(&["--version"]);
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
