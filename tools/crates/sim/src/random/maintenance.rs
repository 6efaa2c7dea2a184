//! Random worlds of planned work on a reliable network, where the only faults are crashes.
//!
//! Only here is the exact number of failures known: `status` must count each crash once, and
//! nothing else (rule 52).

use std::collections::BTreeSet;

use tandem_protocol::message::{CausesReport, ClusterAnswer, ClusterRequest};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use crate::faults::Fault;
use crate::invariants::{Violation, healed};
use crate::oracle::Fact;
use crate::rng::Rng;
use crate::trace::Trace;
use crate::{Node, World, WorldSettings};

const SERVERS: u16 = 4;
const ROUNDS: usize = 8;

/// Long enough for a restarted metaserver to suspect a server, and to replace it.
const PAUSE: Span = Span::from_millis(3_000);
const SETTLE_MAX: Span = Span::from_millis(30_000);

/// Runs the world of `seed`, and returns the metaserver's last report.
///
/// # Errors
/// The first violated invariant.
pub fn simulate_maintenance(seed: u64) -> Result<CausesReport, Violation> {
    let (durable, spawn) = (seed & 1 == 1, seed & 2 == 2);
    let mut settings = WorldSettings { durable, spawn, ..WorldSettings::quiet(SERVERS, 2, 6) };
    // Servers must notice a restart of the metaserver before it suspects them.
    settings.network.idle = Span::from_millis(100);
    let world = World::new(settings, seed, Trace::default());
    let mut run = Maintenance { world, rng: Rng::new(seed), crashes: 0 };
    run.world.record(Fact::OnlyCrashes);
    run.world.start_all();
    let mut report = run.settle()?;
    for _ in 0..ROUNDS {
        run.round();
        report = run.settle()?;
    }
    Ok(report)
}

struct Maintenance {
    world: World,
    rng: Rng,
    crashes: u64,
}

impl Maintenance {
    /// Starts planned work on one server, which may crash during that work.
    fn round(&mut self) {
        let server = ServerId(self.rng.between(1, SERVERS.into()) as u16);
        let node = Node::Server(server);
        let process = self.world.alive_at(node);
        let (work, undo) = match self.rng.below(5) {
            0 => (Fault::Drain(server, true), Some(Fault::Drain(server, false))),
            1 => (Fault::Copies(3), Some(Fault::Copies(2))),
            2 => (Fault::Scale(Some(SERVERS - 1)), Some(Fault::Scale(None))),
            _ => (Fault::Stop(server), None),
        };
        self.world.inject(work);
        self.world.run(self.rng.span(Span::ZERO, Span::from_millis(4)));
        if self.rng.chance(400_000) && self.world.alive_at(node) == process {
            self.world.kill(node);
            self.crashes += 1;
        }
        if let Fault::Stop(_) = work {
            self.world.run_until(SETTLE_MAX, |it| it.alive_at(node) != process);
        }
        // Often the server is back before it is suspected.
        let away = if self.rng.chance(500_000) { Span::from_millis(100) } else { PAUSE };
        self.world.run(away);
        if self.rng.chance(300_000) {
            self.world.kill(Node::Meta);
            self.world.start(Node::Meta);
        }
        if !self.world.settings.spawn {
            self.world.start(node);
        }
        undo.into_iter().for_each(|it| self.world.inject(it));
    }

    /// Waits for a healthy cluster, and compares its failures with the crashes.
    fn settle(&mut self) -> Result<CausesReport, Violation> {
        self.world.run(PAUSE);
        self.world.run_until(SETTLE_MAX, |it| healed::obstacle(it).is_none());
        let request = self.world.ask_metaserver(ClusterRequest::Overview);
        self.world.run_until(SETTLE_MAX, |it| it.meta.answers.contains_key(&request));
        if let Some(violation) = self.world.violation.take() {
            return Err(violation);
        }
        let at = self.world.now();
        let violation = |message| Violation { at, invariant: "true-causes", message };
        let Some(ClusterAnswer::Overview(overview)) = self.world.meta.answers.remove(&request)
        else {
            return Err(violation("the metaserver provides no overview".to_owned()));
        };
        let (report, listed) = (overview.causes.unwrap_or_default(), overview.status.recoveries);
        // A crash that interrupts a stop can take two recoveries.
        let failed: BTreeSet<_> = listed.iter().map(|it| it.failed).collect();
        if (report.failures, failed.len() as u64) != (self.crashes, self.crashes) {
            let (crashes, failures) = (self.crashes, report.failures);
            return Err(violation(format!("{crashes} crashes, {failures} failures: {listed:?}")));
        }
        Ok(report)
    }
}
