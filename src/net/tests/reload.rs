//! Goal: handshakes use new certificates once the files are complete, and the old certificates
//! until then. Existing connections stay open unless their CA is removed.
//! Method: the tests change the files as administrators and tools do, and poll them directly
//! instead of waiting for the polling thread.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::fixture::*;
use crate::tls::pem_files::PemFiles;
use crate::tls::reload::{CredentialsPollResult, PolledCredentials};
use crate::*;

/// The credentials files of one process, and their polling state.
struct CredentialFiles {
    scratch: ScratchDirectory,
    live: LiveCredentials,
    polled: PolledCredentials,
}

impl CredentialFiles {
    /// Server 1 with `leaf`, which trusts `authorities`.
    fn new(authorities: &str, leaf: &TestLeaf) -> CredentialFiles {
        let scratch = ScratchDirectory::new();
        let path = |name| scratch.path(name);
        let (authority, certificate, key) = (path("ca.pem"), path("leaf.pem"), path("leaf.key"));
        fs::write(&authority, authorities).expect("a temporary file");
        fs::write(&certificate, &leaf.certificate).expect("a temporary file");
        fs::write(&key, &leaf.key).expect("a temporary file");
        let files = PemFiles { authority, certificate, key };
        let (live, polled) = PolledCredentials::begin(files).expect("good credentials");
        CredentialFiles { scratch, live, polled }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.scratch.path(name), text).expect("a temporary file");
    }

    fn install(&self, leaf: &TestLeaf) {
        self.write("leaf.pem", &leaf.certificate);
        self.write("leaf.key", &leaf.key);
    }

    /// Polls until the files are stable, and returns whether the credentials were replaced.
    fn reloads(&mut self) -> bool {
        let before = self.live.current();
        while self.polled.poll(false) == CredentialsPollResult::Changing {}
        !Arc::ptr_eq(&before, &self.live.current())
    }
}

fn half(text: &str) -> &str {
    &text[..text.len() / 2]
}

#[test]
fn new_files_are_used_once_two_polls_agree() {
    let authority = TestCa::new("demo");
    let mut party = CredentialFiles::new(&authority.pem, &authority.leaf(SERVER_1, 2_100));
    assert!(!party.reloads(), "nothing has changed");
    let renewed = authority.leaf(SERVER_1, 2_101);
    party.install(&renewed);
    let before = party.live.current();
    assert_eq!(party.polled.poll(false), CredentialsPollResult::Changing);
    assert!(Arc::ptr_eq(&before, &party.live.current()), "it may not be complete");
    assert!(party.reloads());
    assert_ne!(before.facts(), party.live.current().facts());
    // An explicit request to read the files does not wait for a second check.
    party.install(&authority.leaf(SERVER_1, 2_102));
    let before = party.live.current();
    assert_eq!(party.polled.poll(true), CredentialsPollResult::Settled);
    assert!(!Arc::ptr_eq(&before, &party.live.current()));
    drop(party.live);
    assert_eq!(party.polled.poll(false), CredentialsPollResult::Unused);
}

#[test]
fn incomplete_or_invalid_files_are_never_used() {
    let (authority, foreign) = (TestCa::new("demo"), TestCa::new("demo"));
    let first = authority.leaf(SERVER_1, 2_100);
    let mut party = CredentialFiles::new(&authority.pem, &first);
    let new = authority.leaf(SERVER_1, 2_101);
    let both = |leaf: TestLeaf| vec![("leaf.pem", leaf.certificate), ("leaf.key", leaf.key)];
    let defects = [
        ("half a certificate", vec![("leaf.pem", half(&new.certificate).to_owned())]),
        ("half a key", vec![("leaf.key", half(&new.key).to_owned())]),
        ("an empty file", vec![("leaf.key", String::new())]),
        ("a certificate without its key", vec![("leaf.pem", new.certificate.clone())]),
        ("a key without its certificate", vec![("leaf.key", new.key.clone())]),
        ("half an authority", vec![("ca.pem", half(&authority.pem).to_owned())]),
        ("half of two authorities", {
            let second = half(&foreign.pem);
            vec![("ca.pem", format!("{}{second}", authority.pem))]
        }),
        ("a leaf as authority", vec![("ca.pem", first.certificate.clone())]),
        ("another authority alone", vec![("ca.pem", foreign.pem.clone())]),
        ("a foreign authority's leaf", both(foreign.leaf(SERVER_1, 2_101))),
        ("another party's leaf", both(authority.leaf(SERVER_2, 2_101))),
        ("an expired leaf", both(authority.leaf(SERVER_1, 2_021))),
    ];
    for (defect, files) in defects {
        for (name, text) in &files {
            party.write(name, text);
        }
        assert!(!party.reloads(), "{defect} is used");
        party.write("ca.pem", &authority.pem);
        party.install(&first);
        assert!(!party.reloads(), "it is as before {defect}");
    }
    fs::remove_file(party.scratch.path("leaf.key")).expect("the file exists");
    assert!(!party.reloads(), "a missing key is used");
    party.install(&new);
    assert!(party.reloads(), "the files are complete");
}

/// Captures log messages.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("one thread").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_reason_for_a_refused_renewal_is_logged_once() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    // With only one subscriber, the first thread that logs something decides for all threads
    // whether the message is enabled, and that may be the thread of another test.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    tracing::subscriber::with_default(subscriber, || {
        let authority = TestCa::new("demo");
        let mut party = CredentialFiles::new(&authority.pem, &authority.leaf(SERVER_1, 2_100));
        let new = authority.leaf(SERVER_1, 2_101);
        party.write("leaf.pem", &new.certificate);
        for _ in 0..5 {
            party.reloads();
        }
        party.write("leaf.key", &new.key);
        assert!(party.reloads());
    });
    let log = String::from_utf8(log.0.lock().expect("one thread").clone()).expect("text");
    assert_eq!(log.matches("leaf.key: does not match the certificate").count(), 1, "{log}");
    assert_eq!(log.matches("reloaded certificates").count(), 1, "{log}");
    assert_eq!(log.lines().count(), 2, "{log}");
}

#[test]
fn files_behind_a_replaced_symlink_are_read_again() {
    let authority = TestCa::new("demo");
    let scratch = ScratchDirectory::new();
    let permit = |directory: &str, leaf: &TestLeaf| {
        fs::create_dir(scratch.path(directory)).expect("a directory");
        let write = |name: &str, text: &str| {
            fs::write(scratch.path(directory).join(name), text).expect("a temporary file");
        };
        write("ca.crt", &authority.pem);
        write("tls.crt", &leaf.certificate);
        write("tls.key", &leaf.key);
        // As Kubernetes does with secrets: a new link replaces the previous one.
        symlink(directory, scratch.path("..new")).expect("a link");
        fs::rename(scratch.path("..new"), scratch.path("..data")).expect("the same directory");
    };
    permit("..1", &authority.leaf(SERVER_1, 2_100));
    let file = |name: &str| -> PathBuf {
        symlink(PathBuf::from("..data").join(name), scratch.path(name)).expect("a link");
        scratch.path(name)
    };
    let files =
        PemFiles { authority: file("ca.crt"), certificate: file("tls.crt"), key: file("tls.key") };
    let (live, mut polled) = PolledCredentials::begin(files).expect("good credentials");
    let before = live.current().facts();
    permit("..2", &authority.leaf(SERVER_1, 2_101));
    while polled.poll(false) == CredentialsPollResult::Changing {}
    assert_ne!(live.current().facts(), before);
}

#[test]
fn retiring_a_ca_closes_only_its_connections() {
    on_one_thread(async {
        let (old, new) = (TestCa::new("demo"), TestCa::new("demo"));
        let mut party = CredentialFiles::new(&old.pem, &old.leaf(SERVER_1, 2_100));
        let mut server = listen(party.live.clone(), EndpointOptions::default());
        let options = EndpointOptions::default;
        let with_old = dialler(old.credentials(SERVER_2), options());
        let expected = identity(SERVER_1);
        let dialled = with_old.dial(server.address, &expected, hello()).await.expect("accepted");
        let accepted = server.connections.recv().await.expect("a connection");
        let (mut at_server, mut at_dialler) = (tap(accepted), tap(dialled.clone()));
        // Both authorities, in any order, with comments between them.
        party.write("ca.pem", &format!("# the next\n{}\n\n# the first\n{}", new.pem, old.pem));
        assert!(party.reloads());
        let trusting = |leaf: &TestLeaf| {
            let both = format!("{}{}", old.pem, new.pem);
            CredentialFiles::new(&both, leaf).live
        };
        let mut open = Vec::new();
        for leaf in [old.leaf(SERVER_2, 2_100), new.leaf(SERVER_2, 2_100)] {
            let dialler = dialler(trusting(&leaf), options());
            let dialled = dialler.dial(server.address, &expected, hello()).await;
            let accepted = server.connections.recv().await.expect("a connection");
            open.push((dialled.expect("both are accepted"), tap(accepted)));
        }
        party.install(&new.leaf(SERVER_1, 2_100));
        assert!(party.reloads());
        send_numbered(&dialled, KEY_SET, 7).expect("a renewal closes nothing");
        assert_eq!(next_frame(&mut at_server).await.0, StreamLane::Set(KEY_SET));
        party.write("ca.pem", &new.pem);
        assert!(party.reloads());
        let dialler = dialler(trusting(&old.leaf(SERVER_2, 2_100)), options());
        let refused = dialler.dial(server.address, &expected, hello()).await.err();
        assert!(
            matches!(refused, Some(HandshakeError::OwnCertificate { alert: 48 | 51, .. })),
            "{refused:?}"
        );
        assert!(end(&mut at_dialler).await.to_string().contains("CA is no longer trusted"));
        let (dialled, mut events) = open.pop().expect("the connection under the new CA");
        let _alive = tap(dialled.clone());
        send_numbered(&dialled, KEY_SET, 7).expect("open");
        assert_eq!(next_frame(&mut events).await.0, StreamLane::Set(KEY_SET));
    });
}

#[test]
fn a_dialler_that_retires_a_ca_closes_its_connections_to_servers_of_that_ca() {
    on_one_thread(async {
        let (old, new) = (TestCa::new("demo"), TestCa::new("demo"));
        let both = format!("{}{}", old.pem, new.pem);
        let mut party = CredentialFiles::new(&both, &new.leaf(SERVER_2, 2_100));
        let endpoint = dialler(party.live.clone(), EndpointOptions::default());
        let mut open = Vec::new();
        for authority in [&old, &new] {
            let live = CredentialFiles::new(&both, &authority.leaf(SERVER_1, 2_100)).live;
            let mut server = listen(live, EndpointOptions::default());
            let dialled = endpoint.dial(server.address, &identity(SERVER_1), hello()).await;
            let dialled = dialled.expect("accepted");
            let accepted = server.connections.recv().await.expect("a connection");
            open.push((dialled.clone(), tap(dialled), tap(accepted)));
        }
        party.write("ca.pem", &new.pem);
        assert!(party.reloads());
        let reason = end(&mut open[0].1).await;
        assert!(matches!(&reason, CloseReason::Certificate(it)
                if it.fault == CertificateFault::RetiredAuthority));
        send_numbered(&open[1].0, KEY_SET, 7).expect("open");
        assert_eq!(next_frame(&mut open[1].2).await.0, StreamLane::Set(KEY_SET));
    });
}

const KEY_SET: tandem_protocol::types::KeySet = tandem_protocol::types::KeySet(3);

#[test]
fn clients_share_credentials_only_while_their_files_are_the_same() {
    let authority = TestCa::new("demo");
    let party = CredentialFiles::new(&authority.pem, &authority.leaf(SERVER_1, 2099));
    let [ca, leaf, key] = ["ca.pem", "leaf.pem", "leaf.key"].map(|it| party.scratch.path(it));
    let load = || LiveCredentials::load(&ca, &leaf, &key).expect("good credentials");
    // Credentials are not shared while they are being polled.
    let mut pairs = (0..1_000).map(|_| (load(), load()));
    let shared = pairs.find(|(one, other)| Arc::ptr_eq(&one.current(), &other.current()));
    let (_in_use, _) = shared.expect("they are shared");
    party.install(&authority.leaf(SERVER_2, 2099));
    assert_eq!(*load().current().identity(), identity(SERVER_2));
}
