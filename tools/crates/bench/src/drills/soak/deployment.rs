//! Three hosts in network namespaces with the files of `tandem setup`, and the archiver.
//!
//! The generated `cluster.toml` gets a cache, state directories below the drill's directory, and a
//! memory budget. The default budget would let the block caches of this machine fill for days.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_client::{Client, ClientOptions};
use tandem_local::{CLIENT, Cluster, Role, Testbed, command, netns, scratch};
use tandem_protocol::types::ServerId;

use super::workloads::CACHE_DATABASE;
use crate::drills::stress::partition::IsolatedNetwork;
use crate::harness::BenchContext;

/// The address of host N is at index N - 1. The clients run on `OWN_ADDRESS`.
const ADDRESSES: [&str; 3] = ["10.77.0.1", "10.77.0.2", "10.77.0.3"];
const OWN_ADDRESS: &str = "10.77.0.254";

/// The minimum for two workers. A block cache keeps the blocks of deleted tables until it is full,
/// and this size fills within the first hour, even on the least busy server.
pub const MEMORY_BUDGET_MIB: u64 = 256;

/// A host, which runs the metaserver and the server with its number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Host(pub u16);

impl Host {
    pub const ALL: [Host; 3] = [Host(1), Host(2), Host(3)];

    pub fn metaserver(self) -> Role {
        if self.0 == 1 { Role::Meta } else { Role::Standby(self.0) }
    }

    pub fn server(self) -> Role {
        Role::Server(ServerId(self.0))
    }

    pub fn start(self, cluster: &mut Cluster) -> Result<()> {
        let address = ADDRESSES[usize::from(self.0) - 1];
        cluster.set_environment(vec![("TANDEM_HOST".to_owned(), address.into())]);
        netns::within(address, || {
            cluster.start_role(self.metaserver())?;
            cluster.start_role(self.server())
        })?
    }

    pub fn kill(self, cluster: &mut Cluster) -> Result<()> {
        cluster.kill_matching(|role| role == self.metaserver() || role == self.server())
    }
}

/// Starts the hosts, and waits until the cluster is healthy.
pub fn start_hosts(bench: &BenchContext) -> Result<Testbed> {
    IsolatedNetwork::enter()?.add_hosts(OWN_ADDRESS, &ADDRESSES)?;
    let (binary, folder) = (&bench.paths.binary, &bench.paths.folder);
    if let Ok(earlier) = Cluster::open(binary, folder) {
        let running = earlier.processes()?;
        ensure!(running.is_empty(), "another run is using the directory: {running:?}");
    }
    scratch::clear(folder)?;
    command::run(Command::new(binary).arg("setup").args(ADDRESSES).arg("--dir").arg(folder))?;
    let path = folder.join("cluster.toml");
    fs::write(&path, adapted(&fs::read_to_string(&path)?)).context("writing cluster.toml")?;
    fs::create_dir(folder.join("logs"))?;

    let mut cluster = Cluster::open(binary, folder)?;
    let config = cluster.config();
    let standbys = config.standbys().iter().map(|standby| &standby.config.state);
    let servers = config.servers().iter().map(|server| &server.state);
    for state in standbys.chain(servers).chain([&config.meta().state]) {
        ensure!(
            state.starts_with(cluster.directory()),
            "{} is not a scratch path",
            state.display()
        );
    }
    bench.clusters().push(bench.paths.clone());
    Host::ALL.into_iter().try_for_each(|host| host.start(&mut cluster))?;
    let client = Client::connect(ClientOptions::from_config(cluster.config(), CLIENT)?)?;
    let testbed = Testbed { cluster, client };
    testbed.until_healthy()?;
    Ok(testbed)
}

fn adapted(text: &str) -> String {
    let budget = format!("[cluster]\nmemory_budget = \"{MEMORY_BUDGET_MIB}MiB\"\n");
    let text = text.replace("/var/lib/tandem/", "state/").replacen("[cluster]\n", &budget, 1);
    format!("{text}\n[[cache]]\ndatabase = {CACHE_DATABASE}\nsize = \"16MiB\"\n")
}

/// Starts the archiver with a retention of `keep`, and returns its process ID.
pub fn start_archiver(bench: &BenchContext, cluster: &Cluster, keep: Duration) -> Result<u32> {
    let log = fs::File::create(cluster.directory().join("logs/archiver.log"))?;
    let mut archiver = cluster.client("archiver");
    archiver.args(["admin", "archive"]).arg(cluster.directory().join("archive"));
    archiver.arg(format!("--keep={}s", keep.as_secs()));
    archiver.arg(format!("--full-every={}s", keep.as_secs() / 2));
    bench.children.start(archiver.stdout(Stdio::null()).stderr(log))
}
