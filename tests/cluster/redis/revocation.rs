//! Goal: a sidecar whose certificate is revoked gives that as the reason for `NOPERM`, on both
//! of its threads.
//! Method: real processes.

use redis_protocol::resp2::types::OwnedFrame::Error;
use tandem_local::{ADMIN, CLIENT};

use super::{Sidecar, TIMEOUT, small_cluster};
use crate::cluster::harness::wait;

#[test]
fn a_revoked_sidecar_names_its_certificate() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut connections = [sidecar.connect(), sidecar.connect()];
    connections.iter_mut().for_each(|redis| redis.until_ok("SET key 1"));
    let file = cluster.config().certs().join(format!("client-{CLIENT}.pem"));
    let revoked = cluster.client(ADMIN).args(["admin", "revoke"]).arg(file).output();
    assert!(revoked.as_ref().is_ok_and(|it| it.status.success()), "{revoked:?}");
    for mut redis in connections {
        let message = wait::until("the revocation", TIMEOUT, || match redis.ask(&["GET", "key"]) {
            Error(message) if message.starts_with("NOPERM") => Ok(message),
            other => Err(format!("{other:?}")),
        });
        assert!(message.contains(&format!("of client/{CLIENT} is revoked")), "{message}");
        assert!(!message.contains("[access]"), "{message}");
    }
}
