//! A running cluster with its clients, and the conditions that drills and measurements wait for.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_client::{Client, ClientOptions, block_on};
use tandem_os::clock;
use tandem_protocol::records::{Recovery, Step};
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet, Member};

use crate::{CLIENT, Cluster, Load, Plan, Process, Role, scratch, status, wait};

/// Time until every key set has all its copies, after a start or a failure.
pub const WHOLE: Duration = Duration::from_secs(60);

/// Time until a load has some more writes acknowledged.
const PROGRESS: Duration = Duration::from_secs(30);

/// Time until a killed process has ended.
const GONE: Duration = Duration::from_secs(10);

/// Time until a process has stopped in order; a server hands over before.
const STOPPED: Duration = Duration::from_secs(30);

/// The built `tandem`, and the folder for a cluster's files.
#[derive(Clone, Debug)]
pub struct Place {
    pub binary: PathBuf,
    pub folder: PathBuf,
}

impl Place {
    /// Stops the processes of the cluster in this folder.
    ///
    /// # Errors
    /// A process is left.
    pub fn clear(&self) -> Result<()> {
        match Cluster::open(&self.binary, &self.folder) {
            Ok(mut cluster) => cluster.stop(),
            // The run ended before it created a cluster.
            Err(_) => Ok(()),
        }
    }
}

/// A running cluster.
pub struct Stage {
    pub cluster: Cluster,
    /// Asks for the status.
    pub client: Client,
}

impl Stage {
    /// Starts a cluster and waits until every key set has all its copies.
    ///
    /// # Errors
    /// It does not come up.
    pub fn start(place: &Place, plan: &Plan) -> Result<Stage> {
        let Place { binary, folder } = place;
        let config = folder.join("cluster.toml");
        if config.exists() {
            let running = Cluster::open(binary, folder)?.processes()?;
            ensure!(running.is_empty(), "another run has a cluster there: {running:?}");
        }
        scratch::clear(folder)?;
        let mut cluster = Cluster::create(binary, folder, plan)?;
        cluster.start_all()?;
        let client = connect(&cluster)?;
        let stage = Stage { cluster, client };
        stage.until_whole()?;
        Ok(stage)
    }

    /// Connects another client, with a thread and connections of its own.
    ///
    /// # Errors
    /// The client cannot start.
    pub fn connect(&self) -> Result<Client> {
        connect(&self.cluster)
    }

    /// Connects another client with this many connections to each worker. Its loop runs on this
    /// thread, so call it within a `LocalSet`.
    ///
    /// # Errors
    /// The client cannot start, or there are too many connections.
    pub fn connect_local(&self, connections: u16) -> Result<Client> {
        let options = ClientOptions { connections, ..options(&self.cluster)? };
        let (client, body) = Client::connect_local(options)?;
        tokio::task::spawn_local(body);
        Ok(client)
    }

    /// Starts a load of `clients`, each with a writer and a reader, and waits for its first writes.
    ///
    /// # Errors
    /// A client cannot start, or no write is acknowledged.
    pub fn load(&self, clients: usize) -> Result<Load> {
        let mut load = Load::new();
        for number in 0..clients {
            load.join(&self.connect()?, &format!("client-{number}"), 1);
        }
        self.until_progress(&load, 20 * clients as u64)?;
        Ok(load)
    }

    pub fn status(&self) -> Result<Status, String> {
        block_on(status::ask(&self.client)).map_err(|error| format!("{error:#}"))
    }

    /// Waits until every key set is served with all its copies and no recovery is under way.
    ///
    /// # Errors
    /// The time limit was exceeded.
    pub fn until_whole(&self) -> Result<Status> {
        wait::until("all copies of all key sets", WHOLE, || {
            let status = self.status()?;
            let under_way = status.recoveries.iter().filter(|it| it.step != Step::Done).count();
            if status::is_whole(&status) && under_way == 0 {
                return Ok(status);
            }
            let lacking = status.sets.iter().filter(|it| !(it.open && it.redundant)).count();
            let servers = &status.servers;
            Err(format!("{lacking} key sets lack, {under_way} recoveries, servers {servers:?}"))
        })
    }

    /// Waits until the recovery of `failed` has ended and every key set has all its copies.
    ///
    /// # Errors
    /// The time limit was exceeded.
    pub fn until_recovered(&self, failed: Member) -> Result<Recovery> {
        let recovery = wait::until("the end of the recovery", WHOLE, || {
            let status = self.status()?;
            let found = status.recoveries.iter().rev().find(|it| it.failed == failed);
            match found {
                Some(recovery) if recovery.step == Step::Done => Ok(recovery.clone()),
                Some(recovery) => Err(format!("{recovery:?}")),
                None => Err("it has not begun".to_owned()),
            }
        })?;
        self.until_whole()?;
        Ok(recovery)
    }

    /// Waits until another process is registered as `server`, and then until no key set lacks a
    /// copy; returns when each was so.
    ///
    /// # Errors
    /// One of the two took longer than `patience`.
    pub fn until_back(&self, server: &ServerStatus, patience: Duration) -> Result<(Time, Time)> {
        wait::until("the server's registration", patience, || {
            let status = self.status()?;
            let known = status.servers.iter().find(|it| it.id == server.id);
            let there = known.is_some_and(|it| member(it) != member(server));
            if there { Ok(()) } else { Err(format!("{known:?}")) }
        })?;
        let registered = clock::now();
        wait::until("all copies of all key sets", patience, || {
            let lacking = self.status()?.sets.iter().filter(|it| !it.redundant).count();
            if lacking == 0 { Ok(()) } else { Err(format!("{lacking} key sets lack")) }
        })?;
        Ok((registered, clock::now()))
    }

    /// Waits until `load` has at least `more` further acknowledged writes.
    ///
    /// # Errors
    /// The time limit was exceeded, or a promise was broken.
    pub fn until_progress(&self, load: &Load, more: u64) -> Result<()> {
        let before = load.acknowledged();
        wait::until("acknowledged writes", PROGRESS, || {
            let count = load.acknowledged() - before;
            if count >= more || load.check().is_err() {
                return Ok(());
            }
            Err(format!("{count} of {more}; {:?}", load.first_failure()))
        })?;
        load.check()
    }

    /// Stops the process of `role` in order (SIGTERM); returns how long it took.
    ///
    /// # Errors
    /// The process does not run, or does not end in time.
    pub fn stop(&mut self, role: Role) -> Result<Span> {
        let begun = clock::now();
        self.cluster.terminate(role, STOPPED)?;
        Ok(clock::now().since(begun))
    }

    /// Kills exactly the process that the status names.
    ///
    /// # Errors
    /// The process cannot be killed.
    pub fn kill(&self, server: &ServerStatus) -> Result<()> {
        let pid = i32::try_from(server.process).context("a process number")?;
        let process = Process { role: Role::Server(server.id), pid };
        let running = self.cluster.processes()?.contains(&process);
        ensure!(running, "the status names process {pid} for server {}: no such one", server.id.0);
        process.kill(self.cluster.config().path(), GONE)
    }
}

fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(options(cluster)?)?)
}

fn options(cluster: &Cluster) -> Result<ClientOptions> {
    Ok(ClientOptions::from_config(cluster.config(), CLIENT)?)
}

/// The member that a server's status describes.
pub fn member(server: &ServerStatus) -> Member {
    Member { server: server.id, incarnation: server.incarnation }
}

/// The epoch of every key set that has one.
pub fn epochs(status: &Status) -> BTreeMap<KeySet, Epoch> {
    let sets = status.sets.iter();
    sets.filter_map(|it| Some((it.set, it.configuration.as_ref()?.epoch))).collect()
}
