//! The faults that hit a registration: slow commits, lost replies and a fast wall clock (rules 11
//! and 78).
//!
//! Only in a world with these faults do servers report their processes, and have hosts of their
//! own. The servers of other worlds register like those of older versions. This file has its own
//! random generator.

use std::net::{Ipv4Addr, SocketAddr};

use tandem_metaserver::effect::MetaEffect;
use tandem_protocol::message::{ProcessNonce, ProcessReport, ToMeta, ToServer};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, ServerId};

use crate::network::{Channel, Payload};
use crate::rng::Rng;
use crate::world::processes::{WALL_AHEAD_MS, address};
use crate::world::{Event, World};
use crate::{Node, Process};

/// The invariant that one fast wall clock never moves the TTL clock forward.
pub const TTL_CLOCK: &str = "ttl-clock";

/// The error of the fast wall clock. Drift accumulates less than half of it in any run.
const FAST_BY_MS: u64 = 3_600_000;

/// The faults of a new cluster end by this time, so that it becomes ready.
const START_FAULTS_END: Time = Time(12_000_000_000);

/// Longer than the silence after which a server registers again, if a commit has two syncs.
const SLOW_SYNC_MAX: Span = Span::from_millis(900);

const RESTART_DELAY: Span = Span::from_millis(50);

/// The registration faults of a world.
#[derive(Clone, Debug)]
pub struct RegistrationFaults {
    rng: Rng,
    /// The probability that the link closes instead of delivering `Registered`.
    lost_reply_ppm: u64,
    /// The probability that the metaserver of a new cluster crashes before that reply.
    crash_ppm: u64,
    has_slow_syncs: bool,
    fast_server: Option<ServerId>,
}

impl World {
    /// Call it before the first start.
    pub(crate) fn use_registration_faults(&mut self, seed: u64) {
        let mut rng = Rng::new(seed.rotate_left(23) ^ 0x7265_6769_7374_6572);
        let servers = self.server_ids();
        // The in-memory engine keeps no TTL across a restart of all processes.
        let has_fast_server = rng.chance(500_000) && self.settings.durable;
        self.registration_faults = Some(RegistrationFaults {
            lost_reply_ppm: if rng.chance(500_000) { 300_000 } else { 0 },
            crash_ppm: if rng.chance(500_000) { 300_000 } else { 0 },
            has_slow_syncs: rng.chance(300_000),
            fast_server: rng.pick(&servers).copied().filter(|_| has_fast_server),
            rng,
        });
    }

    /// The new cluster is ready.
    pub(crate) fn end_start_faults(&mut self) {
        if let Some(faults) = &mut self.registration_faults {
            (faults.crash_ppm, faults.has_slow_syncs) = (0, false);
        }
    }

    pub(super) fn end_lost_replies(&mut self) {
        self.registration_faults.iter_mut().for_each(|faults| faults.lost_reply_ppm = 0);
    }

    fn start_faults(&mut self) -> Option<&mut RegistrationFaults> {
        let is_starting = self.now() < START_FAULTS_END;
        self.registration_faults.as_mut().filter(|_| is_starting)
    }

    /// The additional latency of a sync of a metaserver.
    pub(crate) fn slow_sync_delay(&mut self) -> Span {
        let faults = self.start_faults().filter(|faults| faults.has_slow_syncs);
        faults.map_or(Span::ZERO, |faults| faults.rng.span(Span::ZERO, SLOW_SYNC_MAX))
    }

    /// Whether the metaserver at `node` must crash before `effect`. If so, schedules its restart.
    pub(crate) fn crashes_before_reply(&mut self, node: Node, effect: &MetaEffect) -> bool {
        let crashes =
            matches!(effect, MetaEffect::Send { message: ToServer::Registered { .. }, .. })
                && self.start_faults().is_some_and(|faults| faults.rng.chance(faults.crash_ppm));
        if crashes {
            self.events.schedule(self.now() + RESTART_DELAY, Event::Start { node });
        }
        crashes
    }

    /// Whether the link must close instead of delivering `message`.
    pub(crate) fn loses_reply(&mut self, message: &ToServer) -> bool {
        matches!(message, ToServer::Registered { .. })
            && (self.registration_faults.as_mut())
                .is_some_and(|faults| faults.rng.chance(faults.lost_reply_ppm))
    }

    /// The address that a server registers.
    pub(crate) fn registered_address(&self, server: ServerId) -> SocketAddr {
        let mut address = address(server);
        if self.registration_faults.is_some() {
            address.set_ip(Ipv4Addr::from_bits(0x0a00_0000 + u32::from(server.0)).into());
        }
        address
    }

    fn true_unix_ms(&self) -> u64 {
        WALL_AHEAD_MS + self.now().0 / 1_000_000
    }

    /// How far the wall clock of `node` is ahead of its monotonic clock, which shows `reading`.
    pub(crate) fn wall_ahead_ms(&self, node: Node, reading: Time) -> u64 {
        // Wall clocks differ. Only the time of an expiry depends on them.
        let error_ms = if let Node::Server(server) = node { 40 * u64::from(server.0) } else { 0 };
        let Some(faults) = &self.registration_faults else { return WALL_AHEAD_MS + error_ms };
        let is_fast = faults.fast_server.map(Node::Server) == Some(node);
        let error_ms = if is_fast { FAST_BY_MS } else { error_ms };
        self.true_unix_ms() + error_ms - reading.0 / 1_000_000
    }

    /// Sends the report that precedes `message`, if that is a registration.
    pub(crate) fn report_process(&mut self, link: LinkId, process: Process, message: &ToMeta) {
        let (ToMeta::Register(registration)
        | ToMeta::RegisterWithSets { registration, .. }
        | ToMeta::RegisterAfterLoss { registration, .. }) = message
        else {
            return;
        };
        if self.registration_faults.is_some() {
            let node = Node::Server(registration.server);
            let nonce = ProcessNonce(u128::from(process.0).to_le_bytes());
            let report = ProcessReport { nonce, unix_ms: self.wall_ahead_ms(node, Time(0)) };
            self.send(link, node, Channel::Control, Payload::ToMeta(ToMeta::Process(report)));
        }
    }

    /// Checks the TTL clock with which a server has registered. Later it reads no wall clock.
    pub(crate) fn check_ttl_clock(&mut self, server: ServerId) {
        let Some(node) = self.servers.get(&server) else { return };
        let reading = node.host.clock.read(self.now());
        let time = node.running.as_ref().and_then(|running| running.worker.ttl_time(reading));
        let ahead_ms = time.map_or(0, |time| time.0.saturating_sub(self.true_unix_ms()));
        if self.registration_faults.is_some() && ahead_ms > FAST_BY_MS / 2 {
            self.violate(TTL_CLOCK, format!("the TTL clock of {server} is {ahead_ms} ms fast"));
        }
    }
}
