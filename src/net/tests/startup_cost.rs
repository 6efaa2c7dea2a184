//! Goal: no process pays for seeding AWS-LC's random number generator (see `tls::random`).
//! Method: a new process connects two endpoints and then calls the generator. That call must be
//! slow, which shows that it was the first. A busy machine only makes the call slower.

use std::env;
use std::process::Command;
use std::sync::Arc;

use rcgen::PKCS_ED25519;
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::fixture::*;
use crate::*;

/// Names the directory with the certificates, in the new process. Creating them calls the
/// generator.
const DIRECTORY: &str = "TANDEM_TEST_CERTIFICATES";

/// Seeding takes about 70 ms, and any later call some microseconds.
const SEEDING_MIN: Span = Span::from_millis(2);

#[test]
fn a_handshake_does_not_seed_the_generator_of_aws_lc() {
    let Some(directory) = env::var_os(DIRECTORY) else { return run_in_new_process() };
    let path = |name: &str| std::path::Path::new(&directory).join(name);
    let load = |name: &str| {
        let (certificate, key) = (path(&format!("{name}.pem")), path(&format!("{name}.key")));
        Arc::new(TlsCredentials::load(&path("ca.pem"), &certificate, &key).expect("credentials"))
    };
    on_one_thread(async {
        let mut server = listen(load("1"), EndpointOptions::default());
        let dialler = dialler(load("2"), EndpointOptions::default());
        let dialled = dialler.dial(server.address, &identity(SERVER_1), hello()).await;
        let _connections = (dialled.expect("accepted"), server.connections.recv().await);
    });
    let start = clock::now();
    aws_lc_rs::rand::fill(&mut [0; 16]).expect("random bytes");
    assert!(
        clock::now().since(start) >= SEEDING_MIN,
        "the handshake called AWS-LC's generator, or AWS_LC_SYS_NO_JITTER_ENTROPY was set for this \
         build, which users' builds lack"
    );
}

fn run_in_new_process() {
    let (authority, scratch) = (TestCa::new("demo"), ScratchDirectory::new());
    let write = |name: &str, text: &str| std::fs::write(scratch.path(name), text).expect("a file");
    write("ca.pem", &authority.pem);
    for (name, uri) in [("1", SERVER_1), ("2", SERVER_2)] {
        let leaf = authority.leaf_with(&PKCS_ED25519, uri, 2_100);
        write(&format!("{name}.pem"), &leaf.certificate);
        write(&format!("{name}.key"), &leaf.key);
    }
    let mut command = Command::new(env::current_exe().expect("the test binary"));
    let output = command.arg("startup_cost::").env(DIRECTORY, scratch.path("")).output();
    let output = String::from_utf8(output.expect("the test binary runs").stdout).expect("text");
    assert!(output.contains("ok. 1 passed"), "{output}");
}
