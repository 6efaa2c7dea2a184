//! The observer: polls the metaserver for the cluster's status, and records the responses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use tandem_client::{Client, block_on};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, MetaserverState, Overview};
use tandem_protocol::records::{Recovery, RecoveryStep};
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LossEpoch, RecoveryId};
use tandem_protocol::view::SetState;

use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::threads::{self, lock};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The state of the cluster at one instant.
#[derive(Clone, Debug, Default)]
pub struct StatusSample {
    pub at: Time,
    /// None while the metaserver did not answer.
    pub servers: Option<Vec<ServerSample>>,
    /// The latest known state.
    pub sets: Arc<[SetSample]>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ServerSample {
    pub number: u8,
    pub state: ServerState,
    pub primary_of: u16,
    pub secondary_of: u16,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SetSample {
    /// The primary first.
    pub members: Vec<Node>,
    pub redundant: bool,
    pub open: bool,
}

/// A recovery as the observer saw it.
#[derive(Clone, Copy, Debug)]
pub struct RecoverySeen {
    pub server: u8,
    pub begin: Time,
    /// The end of each observed step, in order.
    pub steps: [Option<Time>; 4],
}

/// The observer's records. Clones share them.
#[derive(Clone)]
pub struct Observer {
    client: Client,
    state: Arc<Mutex<Observations>>,
}

#[derive(Default)]
struct Observations {
    samples: Vec<StatusSample>,
    recoveries: BTreeMap<RecoveryId, RecoverySeen>,
}

impl Observer {
    /// Starts a thread that polls through `client` until `stop` is set.
    ///
    /// # Errors
    /// The thread cannot start.
    pub fn start(
        client: Client,
        failure_log: FailureLog,
        stop: Arc<AtomicBool>,
    ) -> Result<Observer> {
        let observer = Observer { client, state: Arc::default() };
        let poller = observer.clone();
        threads::spawn("observer", move || {
            while !stop.load(Ordering::Relaxed) {
                let status = poller.status();
                lock(&poller.state).on_status(clock::now(), status.as_ref().ok(), &failure_log);
                std::thread::sleep(POLL_INTERVAL);
            }
            Ok(())
        })?;
        Ok(observer)
    }

    /// Requests the current status.
    ///
    /// # Errors
    /// The metaserver does not respond in time.
    pub fn status(&self) -> Result<Status, String> {
        match block_on(self.client.request(ClusterRequest::Status, REQUEST_TIMEOUT)) {
            Ok(ClusterAnswer::Status(status)) => Ok(*status),
            Ok(other) => Err(format!("the metaserver did not return its status: {other:?}")),
            Err(error) => Err(format!("the metaserver did not return its status: {error}")),
        }
    }

    /// Requests the overview, from which `tandem status` is printed.
    ///
    /// # Errors
    /// The metaserver does not respond in time.
    pub fn overview(&self) -> Result<Box<Overview>, String> {
        match block_on(self.client.request(ClusterRequest::Overview, REQUEST_TIMEOUT)) {
            Ok(ClusterAnswer::Overview(overview)) => Ok(overview),
            answer => Err(format!("the metaserver did not return its overview: {answer:?}")),
        }
    }

    /// Checks that every metaserver is up to date and votes with its current disk.
    ///
    /// # Errors
    /// One does not, or the active one does not respond in time.
    pub fn check_voters(&self) -> Result<(), String> {
        let overview = self.overview()?;
        let ready = [MetaserverState::Active, MetaserverState::Standby];
        match overview.metaservers.iter().find(|it| !ready.contains(&it.state)) {
            Some(missing) => Err(format!("metaserver {} does not vote", missing.id)),
            None => Ok(()),
        }
    }

    pub fn samples(&self) -> Vec<StatusSample> {
        lock(&self.state).samples.clone()
    }

    pub fn recoveries(&self) -> Vec<RecoverySeen> {
        lock(&self.state).recoveries.values().copied().collect()
    }
}

impl Observations {
    fn on_status(&mut self, at: Time, status: Option<&Status>, failure_log: &FailureLog) {
        let mut sets = self.samples.last().map(|it| it.sets.clone()).unwrap_or_default();
        let Some(status) = status else {
            self.samples.push(StatusSample { at, servers: None, sets });
            return;
        };
        let now_sets = status.sets.iter().map(|it| SetSample {
            members: it.configuration.iter().flat_map(|it| it.members()).map(node).collect(),
            redundant: it.redundant,
            open: it.open,
        });
        let now_sets: Vec<SetSample> = now_sets.collect();
        if *sets != now_sets {
            sets = now_sets.into();
        }
        let servers = status.servers.iter().map(|it| ServerSample {
            number: u8::try_from(it.id.0).unwrap_or(u8::MAX),
            state: it.state,
            primary_of: it.primary_of,
            secondary_of: it.secondary_of,
        });
        self.samples.push(StatusSample { at, servers: Some(servers.collect()), sets });
        for set in status.sets.iter().filter(|it| it.state == SetState::Lost) {
            failure_log.record(format!("key set {} is LOST within the fault budget", set.set));
        }
        let reopened = |it: &&SetStatus| {
            it.configuration.as_ref().is_some_and(|it| it.loss_epoch != LossEpoch(0))
        };
        for set in status.sets.iter().filter(reopened) {
            failure_log.record(format!("key set {} was reopened after a loss", set.set));
        }
        for recovery in &status.recoveries {
            self.on_recovery(at, recovery);
        }
    }

    fn on_recovery(&mut self, at: Time, recovery: &Recovery) {
        let took = recovery.took_ms;
        let so_far = Span::from_millis(took.iter().flatten().copied().max().unwrap_or(0));
        let seen = self.recoveries.entry(recovery.id).or_insert_with(|| RecoverySeen {
            server: u8::try_from(recovery.failed.server.0).unwrap_or(u8::MAX),
            begin: at - so_far,
            steps: [None; 4],
        });
        for (index, end) in seen.steps.iter_mut().enumerate() {
            if end.is_none() && recovery.step as usize > index {
                *end =
                    Some(took[index].map_or(at, |ms| seen.begin + Span::from_millis(ms)).min(at));
            }
        }
    }
}

fn node(member: tandem_protocol::types::Member) -> Node {
    Node::server(member.server)
}

/// The names of the four steps.
pub const STEPS: [(RecoveryStep, &str); 4] = [
    (RecoveryStep::Invalidate, "invalidate"),
    (RecoveryStep::CopyPrimary, "copy-primary"),
    (RecoveryStep::CopySecondary, "copy-secondary"),
    (RecoveryStep::Resume, "resume"),
];
