//! Goal: a sidecar whose certificate is revoked gives that as the reason for `NOPERM`, on both
//! of its threads.
//! Method: real processes.

use tandem_local::{ADMIN, CLIENT};

use super::{start_sidecar, until_error};
use crate::cluster::harness::path_text;

#[test]
fn a_revoked_sidecar_names_its_certificate() {
    let (cluster, sidecar) = start_sidecar(1, &[]);
    let mut connections = [sidecar.connect(), sidecar.connect()];
    connections.iter_mut().for_each(|redis| redis.until_ok("SET key 1"));
    let file = cluster.config().certs().join(format!("client-{CLIENT}.pem"));
    cluster.run_ok(ADMIN, &["admin", "revoke", path_text(&file)]);
    for mut redis in connections {
        let message = until_error(&mut redis, "GET key", "NOPERM");
        assert!(message.contains(&format!("of client/{CLIENT} is revoked")), "{message}");
        assert!(!message.contains("[access]"), "{message}");
    }
}
