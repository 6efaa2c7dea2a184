//! How the cluster is deployed, so that `status` can name a failed host and the right remedy.

use std::path::Path;
use std::sync::Arc;

use tandem_config::{AddressBook, ClusterConfig, Party};
use tandem_protocol::message::{Deployment, Installation, Overview};

/// Every bundle of `tandem setup` writes this file.
const BUNDLE_MARKER: &str = "/etc/tandem/bundle";

/// The source of `Overview::deployment`. Clones share the state.
#[derive(Clone)]
pub struct DeploymentSource {
    installation: Installation,
    addresses: Arc<AddressBook>,
}

impl DeploymentSource {
    pub fn new(config: &ClusterConfig) -> DeploymentSource {
        DeploymentSource { installation: detect(), addresses: Arc::new(AddressBook::new(config)) }
    }

    pub fn add_to(&self, overview: &mut Overview) {
        let address = |id| Some((id, self.addresses.find(Party::Server(id))?.to_string()));
        let ids = overview.status.servers.iter().map(|server| server.id);
        let server_addresses = ids.filter_map(address).collect();
        overview.deployment = Deployment { installation: self.installation, server_addresses };
    }
}

/// The installation of this process. Without a readable control group, it is not in a known unit.
fn detect() -> Installation {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    match (groups.contains("/tandem-meta.service"), Path::new(BUNDLE_MARKER).exists()) {
        (true, true) => Installation::Setup,
        (true, false) => Installation::Systemd,
        // The chart runs the metaserver as the first process of its container, or as its child. A
        // shell in some other pod has the variable too.
        (false, _) if is_pod_command() => Installation::Kubernetes,
        (false, _) => Installation::Manual,
    }
}

fn is_pod_command() -> bool {
    let is_command = std::process::id() == 1 || std::os::unix::process::parent_id() == 1;
    is_command && std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}
