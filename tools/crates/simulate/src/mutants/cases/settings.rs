//! Cases of the cluster settings. The metaserver has fake servers around it.

use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::message::ToMeta;
use tandem_protocol::settings::SettingsFile;
use tandem_protocol::time::Span;

use super::ensure;

const LONG: Span = Span::from_millis(5_000);

/// A cluster whose first file lists a client, and that file.
fn with_client() -> (MetaHarness, SettingsFile) {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    let mut file = cluster.file(&[1, 2]);
    file.settings.identities.insert("client/app".to_owned());
    cluster.read_file(file.clone());
    (cluster, file)
}

fn ensure_locked_out(mut cluster: MetaHarness) -> Result<(), String> {
    cluster.run(LONG);
    let current = cluster.meta.cluster_settings();
    ensure(current.is_some_and(|it| it.settings.identities.is_empty()), "restores a deleted client")
}

/// The standby's file predates the deletion of a client.
pub fn stale_standby() -> Result<(), String> {
    let (mut cluster, mut stale) = with_client();
    cluster.read_file(cluster.file(&[1, 2]));
    cluster.restart_meta();
    stale.origin.metaserver += 1;
    cluster.read_file(stale);
    ensure_locked_out(cluster)
}

/// The metaserver's state and file predate the deletion of a client.
pub fn restored_state() -> Result<(), String> {
    let (mut cluster, stale) = with_client();
    let old = cluster.disk.clone();
    cluster.read_file(cluster.file(&[1, 2]));
    let held = cluster.meta.cluster_settings().cloned().map(Box::new);
    cluster.disk = old;
    cluster.restart_meta();
    cluster.read_file(stale);
    cluster.send(1, ToMeta::Settings(held));
    ensure_locked_out(cluster)
}
