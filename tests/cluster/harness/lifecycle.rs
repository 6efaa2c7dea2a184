//! Starting and restarting the processes of a test cluster. Every failure panics.

use tandem::client::{Client, ClientOptions};
use tandem_local::{ADMIN, ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::{TestCluster, client, until_healthy};

/// The plan of a cluster whose servers only the test starts, with extra lines for `[cluster]`.
pub fn unspawned(servers: u16, key_sets: u16, settings: &[&str]) -> ClusterSpec {
    let settings = settings.iter().map(|&line| line.to_owned()).collect();
    ClusterSpec { servers, key_sets, spawn: false, settings, ..ClusterSpec::default() }
}

impl TestCluster {
    /// Starts all processes, waits until the cluster is healthy, and returns a new client.
    pub fn start_until_healthy(&mut self) -> Client {
        self.start_all().expect("the processes start");
        let client = client(self);
        until_healthy(&client);
        client
    }

    /// Kills a running server, and starts it again.
    #[track_caller]
    pub fn crash_and_restart(&mut self, server: ServerId) {
        self.kill(Role::Server(server)).expect("a running server");
        self.start_server(server).expect("the binary starts");
    }

    /// Restarts `server` if it has exited, as a service manager would.
    pub fn restart_if_exited(&mut self, server: ServerId) {
        if self.has_exited(Role::Server(server)) {
            self.start_server(server).expect("the binary starts");
        }
    }

    /// Starts the servers with these IDs, in order.
    pub fn start_each_server(&mut self, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            self.start_server(ServerId(id)).expect("the binary starts");
        }
    }

    /// A client with the certificate of the administrator.
    pub fn connect_as_admin(&self) -> Client {
        let options = ClientOptions::from_config(self.config(), ADMIN).expect("it is listed");
        Client::connect(options).expect("a client")
    }
}
