//! What the tasks of a round see of the namespaces in the world, and their changes (rule 84).

use std::time::Duration;

use tandem_client::Client;
use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};
use tandem_protocol::settings::{
    Namespace, NamespaceChange, NamespaceOptions, Namespaces, PasswordHash,
};
use tandem_sim::World;
use tandem_sim::rng::Rng;
use tokio::time::sleep;

use super::clients::Round;

/// The share of the namespaces that are sharded.
const SHARDED_PPM: u64 = 250_000;

/// The operator gives up after this many requests for one change.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub struct Operator {
    /// The changes that have not been sent to the metaserver.
    pub changes: Vec<NamespaceChange>,
    /// The namespaces, if the metaserver and all running servers agree on them.
    pub agreed: Option<Namespaces>,
    /// A client in the process of each sidecar. The world's servers ask it for no password.
    pub clients: Vec<Client>,
}

impl Operator {
    pub fn run(&mut self, world: &mut World) {
        self.changes.drain(..).for_each(|change| world.change_namespace(change));
        let servers = world.server_ids();
        let known = Vec::from_iter(servers.iter().filter_map(|it| world.settings_of(*it)));
        let is_agreed =
            |all: &&Namespaces| !known.is_empty() && known.iter().all(|it| it.namespaces == **all);
        let agreed = world.namespaces().filter(is_agreed);
        if self.agreed.as_ref() != agreed {
            self.agreed = agreed.cloned();
        }
    }
}

/// Repeats a request until all running servers have its effect.
pub async fn change(
    round: &Round,
    change: NamespaceChange,
    is_done: impl Fn(&Namespaces) -> bool,
) -> Option<()> {
    for _ in 0..ATTEMPTS_MAX {
        round.operator.borrow_mut().changes.push(change.clone());
        sleep(RETRY_INTERVAL).await;
        if round.operator.borrow().agreed.as_ref().is_some_and(&is_done) {
            return Some(());
        }
    }
    None
}

pub async fn create(
    round: &Round,
    rng: &mut Rng,
    name: &str,
    password: &str,
) -> Option<(NamespacePrefix, Namespace)> {
    let random = rng.next_u64().to_be_bytes();
    let id = NamespaceId(std::array::from_fn(|index| random[index]));
    let namespace = Namespace {
        name: name.to_owned(),
        revision: 1,
        options: NamespaceOptions::default(),
        passwords: vec![hash(password.as_bytes())],
        declared_password: None,
    };
    let is_sharded = rng.chance(SHARDED_PPM);
    let find = |all: &Namespaces| all.live.keys().copied().find(|it| it.id() == id);
    let request = NamespaceChange::Create { id, is_sharded, namespace: namespace.clone() };
    change(round, request, |all| find(all).is_some()).await?;
    Some((find(round.operator.borrow().agreed.as_ref()?)?, namespace))
}

pub async fn delete(round: &Round, prefix: NamespacePrefix) -> Option<()> {
    change(round, NamespaceChange::Delete { prefix }, |all| all.deleted.contains_key(&prefix)).await
}

/// Stands in for SHA-256. The passwords of a world are short.
pub fn hash(password: &[u8]) -> PasswordHash {
    PasswordHash(std::array::from_fn(|index| password.get(index).copied().unwrap_or(b' ')))
}
