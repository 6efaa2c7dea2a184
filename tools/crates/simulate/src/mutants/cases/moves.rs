//! Cases of servers that come and go. The metaserver has fake servers around it.

use tandem_metaserver::MetaOptions;
use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::message::{KeySetLoad, Membership, ToMeta};
use tandem_protocol::settings::{ElasticSettings, Scaling};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};

use super::ensure;

const LONG: Span = Span::from_millis(5_000);

/// A forbidden server registers with a valid certificate.
pub fn forbidden_server() -> Result<(), String> {
    let mut cluster = MetaHarness::initialized(settings(2, 6, 2));
    cluster.set_membership(7, Membership::Forbidden);
    cluster.start(ServerId(7));
    ensure(cluster.status().servers.len() == 2, "lets a forbidden server join")
}

/// A load peak ends before an additional server could help.
pub fn short_peak() -> Result<(), String> {
    let scaling = Some(Scaling { min: 2, max: 3, low: 10, high: 100 });
    let elastic = ElasticSettings { scaling, ..ElasticSettings::default() };
    let mut cluster = MetaHarness::initialized(MetaOptions { elastic, ..settings(3, 6, 2) });
    cluster.run(LONG);
    let (before, primary) = (cluster.status().sets, cluster.configuration(0).primary.server);
    cluster
        .send(primary.0, ToMeta::Load(vec![(KeySet(0), KeySetLoad { requests: 900, bytes: 0 })]));
    cluster.run(LONG);
    ensure(cluster.status().sets == before, "moves key sets for the load of one second")
}
