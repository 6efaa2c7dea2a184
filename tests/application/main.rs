//! An application needs only `tandem-client`.
//!
//! Goal: the crate exports every type in its signatures.
//! Method: this package has no other dependency, and names the type of each argument, result and
//! field.

use std::time::Duration;

use tandem_client::cluster::{Partitioner, ServerEntry, SetEntry, Status};
use tandem_client::*;

/// Checks the types of a struct's fields.
macro_rules! fields {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {
        $($(const _: fn($name) -> $type = |it| it.$field;)*)*
    };
}

fields! {
    ClientOptions { metaserver: Endpoint, limits: Limits }
    Endpoint { identity: Identity }
    Identity { role: IdentityRole }
    Record { key: Bytes, value: Value, revision: Revision }
    Position { loss_epoch: LossEpoch, epoch: Epoch, op: Op }
    Request { operation: Operation, origin: Option<Origin> }
    Request { read_level: ReadLevel, ack_level: AckLevel }
    Origin { session: SessionId, number: RequestNumber }
    Configuration { primary: Member }
    Member { server: ServerId, incarnation: Incarnation }
    View { cluster: ClusterId, version: ViewVersion }
    View { sets: Vec<SetEntry>, servers: Vec<ServerEntry> }
    Update { only: Only, action: Action }
}

const _: fn(&ClusterConfig, &str) -> std::result::Result<ClientBuilder, ConnectError> =
    Client::builder;
const _: fn(&ClusterConfig) -> &[config::ServerConfig] = ClusterConfig::servers;
const _: fn(&ClusterConfig) -> cluster::Timing = ClusterConfig::timing;
const _: fn(&ClusterConfig) -> &cluster::Access = ClusterConfig::access;
const _: fn(&ClusterConfig) -> &cluster::KeyRules = ClusterConfig::key_rules;
const _: fn(&ClusterConfig) -> cluster::ElasticSettings = ClusterConfig::elastic;
const _: fn(&ClusterConfig) -> cluster::SpaceThresholds = ClusterConfig::thresholds;
const _: fn(&ClusterConfig) -> cluster::ServerLimits = ClusterConfig::server_limits;
const _: fn(&Client) -> Option<CertificateId> = Client::metaserver_certificate;
const _: fn(&View) -> Partitioner = View::spread;
const _: fn(&Events, LinkId, u64, ClusterAnswer) = Events::answer;
const _: fn(&Session, KeySet) -> Snapshot = Session::snapshot;
const _: fn(&Watch) -> (&WatchPosition, Option<RestartReason>) =
    |it| (it.position(), it.restart_reason());
const _: fn(Box<Status>) -> MetaAnswer = MetaAnswer::Status;
const _: fn(MetaRefusal) -> MetaAnswer = MetaAnswer::Refused;
const _: fn(ClusterRefusal) -> ClusterAnswer = ClusterAnswer::Refused;
const _: fn(Refusal) -> NotDone = NotDone::Refused;
const _: fn(Answer) -> Unknown = Unknown::Earlier;

/// A transport whose connections never come up.
struct Offline;

impl Transport for Offline {
    fn dial(&mut self, _: LinkId, _: &Endpoint, _: Option<Member>) {}

    fn send(&mut self, _: LinkId, _: u64, _: &Request) {}

    fn ask(&mut self, _: LinkId, _: u64, _: &MetaRequest) {}

    fn request(&mut self, _: LinkId, _: u64, _: &ClusterRequest) {}

    async fn shutdown(&mut self) {}
}

#[test]
fn an_application_configures_a_client_and_classifies_an_error() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster.toml");
    let config: std::result::Result<ClusterConfig, ConfigError> = ClusterConfig::load(path);
    let config = config.expect("the example is valid");
    let options = ClientOptions::from_config(&config, "app").expect("the client is listed");
    let client = Client::start(&options, |_| Ok(Offline)).expect("the options are valid");
    let session = client.session().with_timeout(Duration::ZERO);
    let result: Result<Write> = block_on(session.put("key", Bytes::from("value")));
    let error: Error = result.expect_err("no server is reachable");
    assert_eq!((error.kind(), error.is_surely_not_done()), (ErrorKind::TimedOut, true));
}
