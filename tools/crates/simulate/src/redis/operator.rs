//! What the tasks of a round see of the namespaces in the world, and their changes (rule 84).

use tandem_protocol::settings::{NamespaceChange, Namespaces, PasswordHash};
use tandem_sim::World;

#[derive(Default)]
pub struct Operator {
    /// The changes that have not been sent to the metaserver.
    pub changes: Vec<NamespaceChange>,
    /// The namespaces, if the metaserver and all running servers agree on them.
    pub agreed: Option<Namespaces>,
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

/// Stands in for SHA-256. The passwords of a world are short.
pub fn hash(password: &[u8]) -> PasswordHash {
    PasswordHash(std::array::from_fn(|index| password.get(index).copied().unwrap_or(b' ')))
}
