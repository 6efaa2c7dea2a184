//! What `cluster.toml` says of servers, and of what clients may do. The file is read again once it
//! has changed, so that this takes no restart.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;

use super::control::Driver;
use crate::config::{ClusterConfig, stamp};
use crate::protocol::effect::MetaInput;
use crate::protocol::types::ServerId;

/// How often the file is looked at. It is also looked at whenever a server connects.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The list of servers. Clones share it.
#[derive(Clone)]
pub struct Listing {
    driver: Driver,
    known: Rc<RefCell<Known>>,
    /// Tells the spawner first, because the machine may ask it for a new server at once.
    spawner: mpsc::UnboundedSender<ClusterConfig>,
}

struct Known {
    stamp: Option<(SystemTime, u64)>,
    config: ClusterConfig,
}

impl Listing {
    pub fn new(
        driver: Driver,
        config: &ClusterConfig,
        spawner: mpsc::UnboundedSender<ClusterConfig>,
    ) -> Listing {
        let known = Known { stamp: stamp(config.path()), config: config.clone() };
        Listing { driver, known: Rc::new(RefCell::new(known)), spawner }
    }

    /// Looks at the file, for ever.
    pub async fn watch(self) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        loop {
            looks.tick().await;
            self.look();
        }
    }

    /// A server has connected. It may have been listed just now.
    pub fn on_link(&self, server: ServerId) {
        self.look();
        if self.known.borrow().config.server(server).is_none() {
            tracing::warn!(%server, "is not in cluster.toml; if it stays, add it before a rebuild");
        }
    }

    /// Takes in the file's servers and rules, if it has changed. A file that is broken, gone or of
    /// another cluster changes nothing.
    pub fn look(&self) {
        let (servers, zones) = {
            let known = &mut *self.known.borrow_mut();
            let stamp = stamp(known.config.path());
            if stamp.is_none() || stamp == known.stamp {
                return;
            }
            known.stamp = stamp;
            let path = known.config.path().display().to_string();
            let config = match ClusterConfig::load(known.config.path()) {
                Ok(config) if config.name() == known.config.name() => config,
                Ok(config) => {
                    let name = config.name();
                    tracing::warn!("{path} is now of the cluster '{name}': it is ignored");
                    return;
                }
                Err(error) => {
                    tracing::warn!("nothing changes, for {path} is wrong: {error}");
                    return;
                }
            };
            let (before, after) = (listed(&known.config), listed(&config));
            let (zones, zones_before) = (config.zones(), known.config.zones());
            if config.access() != known.config.access() {
                let access = config.access().clone();
                self.driver.with(|_, shell| shell.change_access(access));
            }
            self.driver.with(|_, shell| shell.change_key_rules(config.key_rules()));
            if config.elastic() != known.config.elastic() {
                self.driver.submit(MetaInput::Elastic(config.elastic()));
            }
            known.config = config;
            if before == after && zones == zones_before {
                return;
            }
            tell(&before, &after);
            // The spawner's task ends only with this process.
            let _ = self.spawner.send(known.config.clone());
            (after, zones)
        };
        self.driver.submit(MetaInput::Listed { servers, zones });
    }
}

/// The servers, and whether the metaserver starts them.
pub fn listed(config: &ClusterConfig) -> Vec<(ServerId, bool)> {
    config.servers().iter().map(|it| (it.id, it.spawn)).collect()
}

fn tell(before: &[(ServerId, bool)], after: &[(ServerId, bool)]) {
    let has = |all: &[(ServerId, bool)], id| all.iter().any(|it| it.0 == id);
    for (id, _) in after.iter().filter(|it| !has(before, it.0)) {
        tracing::info!(server = id.0, "listed now: it gets its share once it runs");
    }
    for (id, _) in before.iter().filter(|it| !has(after, it.0)) {
        tracing::info!(server = id.0, "not listed any more: others get its copies");
    }
}
