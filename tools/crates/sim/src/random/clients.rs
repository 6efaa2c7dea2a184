//! The clients of a random run, and their quota of operations.
//!
//! Every failover grants the clients more operations, so that the load follows the failures and
//! quiet periods are cheap to simulate.

use std::collections::BTreeMap;

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, ServerId};
use tandem_session::watch::{WatchScope, WatchStart};

use super::driver::RandomDriver;
use super::options::one_of;
use crate::clients::watchers::Consumer;
use crate::clients::workload::{Workload, keys_for};
use crate::invariants::quiescent;
use crate::random::features::Feature;
use crate::world::World;

/// How long a final operation on a healed cluster may take.
const FINAL_OPERATION_TIMEOUT: Span = Span::from_millis(10_000);

/// How long a watch on a healed cluster may take to catch up.
const CATCH_UP_MAX: Span = Span::from_millis(20_000);

/// How long a healed cluster may take to end all transactions and to delete what has expired.
const CLEANUP_MAX: Span = Span::from_millis(30_000);

impl RandomDriver<'_> {
    /// Adds sessions, one pinned client per server, and sometimes a repeater, watchers and an
    /// archiver.
    pub(super) fn add_clients(&mut self) {
        let key_sets = self.world.settings.key_sets;
        let workload = Workload {
            keys: keys_for(key_sets, self.swarm.keys),
            key_sets,
            think_min: Span::from_micros(100),
            think_max: self.swarm.think_max,
            timeout: self.swarm.timeout,
            outstanding_max: self.rng.between(1, 4) as usize,
            left: 0,
            reads_ppm: self.swarm.reads_ppm,
            scans_ppm: 30_000,
            batches_ppm: self.swarm.batches_ppm,
            hot_ppm: self.swarm.hot_ppm,
            host_faults: self.swarm.host_faults,
            targets_lease_end: self.rng.chance(500_000),
            features: self.features,
            revisions: BTreeMap::new(),
            leases: Vec::new(),
            follow_up: None,
            is_scheduled: false,
        };
        // Only sessions coordinate transactions, so those need more of them.
        let more = if self.features.has(Feature::CrossShard) { 2 } else { 0 };
        for _ in 0..self.rng.between(1, 3) + more {
            self.clients.push(self.world.add_client(None, Some(workload.clone())));
        }
        for server in 1..=self.world.settings.servers {
            let pinned = Some(ServerId(server));
            self.clients.push(self.world.add_client(pinned, Some(workload.clone())));
        }
        if self.rng.chance(700_000) {
            let workload = Workload { features: self.features.with_system_rows(), ..workload };
            self.clients.push(self.world.add_repeater(Some(workload)));
        }
        if self.features.has(Feature::Watches) {
            (0..self.rng.between(1, 3)).for_each(|_| self.add_random_watcher());
            if self.features.with_system_rows().iter().next().is_some() {
                self.world.add_archiver();
            }
        }
        if self.features.has(Feature::Collections) {
            self.world.add_sidecar();
            self.world.add_subscriber();
        }
        self.grant_operations(2);
    }

    /// Adds a watch of all keys, of one key set's keys, or of one key.
    fn add_random_watcher(&mut self) {
        let rng = &mut self.rng;
        let keys = keys_for(self.world.settings.key_sets, self.swarm.keys);
        let key = rng.pick(&keys).cloned().unwrap_or_default();
        let scope = match rng.below(4) {
            0 => WatchScope::Key(key),
            1 => WatchScope::Prefix(key.slice(..2)),
            _ => WatchScope::Prefix(Key::new()),
        };
        let start = if rng.chance(500_000) { WatchStart::State } else { WatchStart::Now };
        let consumer = Consumer {
            pause_max: Span::from_millis(one_of(rng, [0, 5, 100, 1_000])),
            resume_ppm: one_of(rng, [0, 5_000, 50_000]),
            timeout: Span::from_millis(one_of(rng, [500, 5_000, 70_000])),
        };
        self.world.add_watcher(scope, start, consumer);
    }

    /// Waits until every watch has delivered every committed change.
    pub(super) fn await_watches(&mut self) {
        self.world.hurry_watchers();
        self.wait(CATCH_UP_MAX, |world| {
            world.watchers.keys().find_map(|&it| world.invariants.watches.lag(it, &world.truth))
        });
    }

    /// Grants the clients the operations for this many failovers.
    pub(super) fn grant_operations(&mut self, failovers: u64) {
        if self.clients.is_empty() {
            return;
        }
        self.application.iter_mut().for_each(|application| application.grant(failovers));
        let each = (failovers * self.swarm.operations).div_ceil(self.clients.len() as u64);
        for &client in &self.clients {
            let node = self.world.clients.get_mut(&client);
            if let Some(workload) = node.and_then(|it| it.running.workload.as_mut()) {
                workload.left += each;
            }
            self.world.schedule_next_operation(client);
        }
    }

    /// Revokes the operations that clients have not started.
    pub(super) fn pause_clients(&mut self) {
        self.application.iter_mut().for_each(|application| application.pause());
        for client in self.world.clients.values_mut() {
            if let Some(workload) = &mut client.running.workload {
                workload.left = 0;
            }
        }
    }

    /// Stops the clients, and waits until the cluster has cleaned up after them.
    pub(super) fn await_quiescence(&mut self) {
        self.pause_clients();
        let was_healthy = self.world.violation.is_none();
        self.wait(CLEANUP_MAX, |world| {
            let running = world.transactions.keys().next();
            running
                .map(|it| format!("the coordinator of {it:?} still runs"))
                .or_else(|| quiescent::obstacle(world))
        });
        if let Some(violation) = &mut self.world.violation
            && was_healthy
            && violation.invariant == "healed"
        {
            violation.invariant = quiescent::NAME;
        }
    }

    /// Reads and writes every key once more, with a new client that no fault has hit.
    pub(super) fn access_every_key(&mut self) {
        let client = self.world.add_client(None, None);
        let mut asked = Vec::new();
        for key in keys_for(self.world.settings.key_sets, self.swarm.keys) {
            let get = Command::Get { key: key.clone() };
            asked.push(self.world.submit(client, get, FINAL_OPERATION_TIMEOUT.scaled(2, 1)));
            let value = self.world.next_operation().to_string().into_bytes().into();
            let put = Command::Put { key, value };
            asked.push(self.world.submit(client, put, FINAL_OPERATION_TIMEOUT.scaled(2, 1)));
        }
        let unanswered = |world: &World| {
            let outcomes = world.clients.get(&client).map(|it| &it.running.outcomes)?;
            let waits = asked.iter().any(|it| !outcomes.contains_key(it));
            waits.then(|| "a client is not answered although all is healed".to_owned())
        };
        self.wait(FINAL_OPERATION_TIMEOUT, unanswered);
    }
}
