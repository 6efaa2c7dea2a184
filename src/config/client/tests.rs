//! Goal: options override the file, every form of a file is understood, the default identity is one
//! that is present, and each mistake gets its remedy.
//! Method: resolve configurations in a temporary directory, whose certificates are empty files.

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::loopback_example;

fn complete() -> ClientConfig {
    ClientConfig::new().endpoints("meta").cacert("ca.crt").cert("tls.crt").key("tls.key")
}

/// A directory with `text` in `c.toml`, and the certificates and keys of `stems`.
fn machine(text: &str, stems: &[&str]) -> (TempDir, ClientConfig) {
    let directory = tempfile::tempdir().expect("a directory");
    let (file, certs) = (directory.path().join("c.toml"), directory.path().join("certs"));
    fs::write(&file, text).expect("the directory is writable");
    fs::create_dir(&certs).expect("the directory is writable");
    for name in stems.iter().flat_map(|it| [format!("{it}.pem"), format!("{it}.key")]) {
        fs::write(certs.join(name), "").expect("the directory is writable");
    }
    (directory, ClientConfig::new().file(file))
}

fn endpoints_of(config: &ClientConfig) -> String {
    match config.resolve().map(|it| it.location) {
        Ok(ClusterLocation::Endpoints(all)) => {
            all.iter().map(Address::to_string).collect::<Vec<_>>().join(" ")
        }
        Ok(ClusterLocation::Listed(_)) => "listed".to_owned(),
        Err(message) => message,
    }
}

#[test]
fn endpoints_have_a_default_port() {
    for (list, expected) in [
        ("Meta-1", "meta-1:4701"),
        ("a:1, b,,a:1 10.0.0.1,", "a:1 b:4701 10.0.0.1:4701"),
        ("::1,[fd00::2],[fd00::3]:5", "[::1]:4701 [fd00::2]:4701 [fd00::3]:5"),
    ] {
        assert_eq!(endpoints_of(&complete().endpoints(list)), expected);
    }
    for (list, remedy) in [
        ("a,https://b:2379/", "not a URL: write b:2379"),
        ("unix:///run/a", "write HOST:PORT"),
        ("4701", "HOST or HOST:PORT"),
        ("a:70000", "HOST or HOST:PORT"),
        ("0.0.0.0:4701", "a metaserver's machine"),
        ("a:0", "above 0"),
        (",", "lists no address"),
    ] {
        let message = endpoints_of(&complete().endpoints(list));
        assert!(message.contains(remedy), "{list}: {message}");
    }
}

#[test]
fn a_file_supplies_only_the_missing_options() {
    let (directory, file) = machine(&loopback_example("demo", 2, 4700), &[]);
    assert_eq!(endpoints_of(&file), "listed");
    let resolved = file.clone().endpoints("other").resolve().expect("the file has the rest");
    assert_eq!((resolved.cluster(), &resolved.cluster_name), (None, &None));
    assert_eq!(resolved.ca_file, directory.path().join("certs/ca.pem"));
    let resolved = file.cert("a").key("b").resolve().expect("the file has the rest");
    assert!(resolved.cluster().is_some());
    assert!(matches!(resolved.credentials, CredentialSource::Files(_)));

    let path = directory.path().join("c.toml");
    fs::write(&path, "not TOML").expect("the directory is writable");
    assert_eq!(endpoints_of(&complete().file(&path)), "meta:4701");
    fs::remove_file(&path).expect("the file exists");
    let message = endpoints_of(&complete().cacert("").file(&path));
    assert!(message.starts_with("missing options: --cacert (TANDEM_CACERT);"), "{message}");
    assert!(endpoints_of(&complete().key("")).contains("--cert requires --key"));
}

#[test]
fn variables_are_options_unless_they_are_empty() {
    let variable = |name: &str| match name {
        "TANDEM_ENDPOINTS" => "meta".into(),
        "TANDEM_CACERT" => "ca.crt".into(),
        "TANDEM_CERT" => "tls.crt".into(),
        "TANDEM_KEY" => "tls.key".into(),
        _ => OsString::new(),
    };
    let expected = ClientConfig { has_endpoints_from_env: true, ..complete() };
    assert_eq!(ClientConfig::from_variables(variable), expected);
}

#[test]
fn a_named_file_overrides_the_endpoints_variable() {
    let (directory, _) = machine("endpoints = ['file']", &[]);
    let path = directory.path().join("c.toml");
    let from_env = ClientConfig::from_variables(|name| match name {
        "TANDEM_ENDPOINTS" => "variable".into(),
        "TANDEM_CONFIG" => path.clone().into(),
        _ => OsString::new(),
    });
    assert_eq!(endpoints_of(&from_env), "variable:4701");
    assert_eq!(endpoints_of(&from_env.clone().fallback_file(&path)), "variable:4701");
    assert_eq!(endpoints_of(&from_env.clone().file(&path)), "file:4701");
    assert_eq!(endpoints_of(&from_env.endpoints("option").file(&path)), "option:4701");
}

#[test]
fn the_contents_of_a_file_are_rejected_as_a_path_and_not_quoted() {
    for text in ["-----BEGIN SECRET", "SECRET\nSECRET"] {
        let (_directory, file) =
            machine(&format!("endpoints = ['a']\ncert = 'a'\nkey = '''{text}'''"), &[]);
        for config in [complete().cacert(text), complete().cert(text), complete().key(text), file] {
            let message = endpoints_of(&config);
            assert!(message.contains("not its contents"), "{message}");
            assert!(!message.contains("SECRET"), "{message}");
        }
    }
}

#[test]
fn a_client_file_needs_no_servers() {
    let example = loopback_example("demo", 2, 4700);
    let (without_servers, _) = example.split_once("\n[[server]]").expect("it has servers");
    let standby = "[meta]\nclient_advertise = 'a:1'\n[[standby]]\nclient_listen = 'b:2'";
    for (text, expected) in [
        ("endpoints = ['a', 'b:2']", "a:4701 b:2"),
        (without_servers, "127.0.0.1:4701"),
        (standby, "a:1 b:2"),
        ("[certs]", "lists no metaserver"),
        ("endpoint = ['a']", "did you mean `endpoints`?"),
        ("endpoints = ['http://a']", "c.toml:1:14: endpoints: invalid endpoint; Tandem uses QUIC"),
        ("endpoints = ['a']\ncert = 'a.pem'", "requires `key`"),
        ("[meta]\nclient_listen = '0.0.0.0:1'", "wildcard"),
    ] {
        let found = endpoints_of(&machine(text, &[]).1);
        assert!(found.contains(expected), "{text}: {found}");
    }
    let (directory, config) =
        machine("endpoints = ['a']\ncacert = 'x'\ncert = 'y'\nkey = '/z'", &[]);
    let resolved = config.resolve().expect("the file is valid");
    let files = CredentialFiles { certificate: directory.path().join("y"), key: "/z".into() };
    assert_eq!(resolved.ca_file, directory.path().join("x"));
    assert_eq!(resolved.credentials, CredentialSource::Files(files));
}

#[test]
fn the_default_identity_is_present() {
    let listed = "[[client]]\nname = 'b'\n[[client]]\nname = 'a'\n[[admin]]\nname = 'ops'";
    for (text, stems, expected) in [
        (listed, &["client-a", "client-b", "admin-ops"][..], ["admin-ops", "client-b", "client-b"]),
        (listed, &["client-a", "client-unlisted"], ["admin-ops", "client-a", "client-a"]),
        (listed, &["admin-ops", "meta"], ["admin-ops"; 3]),
        (listed, &["server-2", "ca"], ["admin-ops", "client-b", "server-2"]),
        (listed, &["meta"], ["admin-ops", "client-b", "meta"]),
        ("[certs]", &["client-x", "admin-y-z"], ["admin-y-z", "client-x", "client-x"]),
    ] {
        let (_directory, config) = machine(text, stems);
        let credentials = config.endpoints("meta").resolve().map(|it| it.credentials);
        let Ok(CredentialSource::Directory(directory)) = credentials else { panic!("{text}") };
        let chosen = [RequiredRole::Admin, RequiredRole::Client, RequiredRole::Any]
            .map(|it| directory.default_for(it).expect("an identity").certificate);
        assert_eq!(
            chosen,
            expected.map(|it| directory.path.join(format!("{it}.pem"))),
            "{stems:?}"
        );
    }
}

#[test]
fn missing_files_of_a_client_do_not_select_an_admin() {
    let listed = "[[client]]\nname = 'a'\n[[admin]]\nname = 'ops'";
    for (missing, expected) in [
        (&["client-a.key"][..], ["client-a", "client-a", "admin-ops"]),
        (&["client-a.pem"], ["client-a", "client-a", "admin-ops"]),
        (&["client-a.key", "client-a.pem"], ["client-a", "admin-ops", "admin-ops"]),
    ] {
        let (_directory, config) = machine(listed, &["client-a", "admin-ops"]);
        let credentials = config.endpoints("meta").resolve().map(|it| it.credentials);
        let Ok(CredentialSource::Directory(directory)) = credentials else { panic!("{listed}") };
        for name in missing {
            fs::remove_file(directory.path.join(name)).expect("the file exists");
        }
        let chosen = [RequiredRole::ClientOnly, RequiredRole::Client, RequiredRole::Any]
            .map(|it| directory.default_for(it).expect("an identity").certificate);
        let expected = expected.map(|it| directory.path.join(format!("{it}.pem")));
        assert_eq!(chosen, expected, "{missing:?}");
    }
}
