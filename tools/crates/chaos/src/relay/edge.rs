//! The impairments of one direction of a link, and their effect on each packet.

use tandem_protocol::time::{Span, Time};
use tandem_sim::rng::Rng;

/// The queueing limit of a rate-limited edge. Packets beyond it are tail-dropped.
const QUEUE_MAX: Span = Span::from_millis(200);

/// The impairments of an edge; none by default.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Impairment {
    pub cut: bool,
    pub loss_ppm: u64,
    /// Delay of every packet.
    pub delay: Span,
    /// Random extra delay of each packet, so that packets overtake each other.
    pub jitter: Span,
    pub duplicate_ppm: u64,
    pub corrupt_ppm: u64,
    pub bytes_per_s: Option<u64>,
}

impl Impairment {
    pub const CUT: Impairment = Impairment {
        cut: true,
        loss_ppm: 0,
        delay: Span::ZERO,
        jitter: Span::ZERO,
        duplicate_ppm: 0,
        corrupt_ppm: 0,
        bytes_per_s: None,
    };

    /// Combines two impairments: the worse value of each.
    #[must_use]
    pub fn and(self, other: Impairment) -> Impairment {
        Impairment {
            cut: self.cut || other.cut,
            loss_ppm: self.loss_ppm.max(other.loss_ppm),
            delay: self.delay.max(other.delay),
            jitter: self.jitter.max(other.jitter),
            duplicate_ppm: self.duplicate_ppm.max(other.duplicate_ppm),
            corrupt_ppm: self.corrupt_ppm.max(other.corrupt_ppm),
            bytes_per_s: match (self.bytes_per_s, other.bytes_per_s) {
                (Some(one), Some(two)) => Some(one.min(two)),
                (one, two) => one.or(two),
            },
        }
    }
}

/// The relay's decision for one packet.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PacketDecision {
    /// When the packet is forwarded; none if it is dropped.
    pub forward_at: Option<Time>,
    /// When a duplicate is forwarded.
    pub duplicate_at: Option<Time>,
    pub corrupt: bool,
}

/// The transmit queue of a rate-limited edge.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkQueue {
    free: Time,
}

impl LinkQueue {
    /// Decides how to handle a packet of `bytes`.
    pub fn decide(
        &mut self,
        impairment: &Impairment,
        rng: &mut Rng,
        now: Time,
        bytes: usize,
    ) -> PacketDecision {
        if impairment.cut || (impairment.loss_ppm > 0 && rng.chance(impairment.loss_ppm)) {
            return PacketDecision::default();
        }
        let mut ready = now;
        if let Some(rate) = impairment.bytes_per_s {
            let begins = self.free.max(now);
            if begins.since(now) > QUEUE_MAX {
                return PacketDecision::default();
            }
            self.free = begins + Span(bytes as u64 * 1_000_000_000 / rate.max(1));
            ready = self.free;
        }
        let mut late = || ready + impairment.delay + rng.span(Span::ZERO, impairment.jitter);
        let (forward_at, copy) = (late(), late());
        let copied = impairment.duplicate_ppm > 0 && rng.chance(impairment.duplicate_ppm);
        let corrupt = impairment.corrupt_ppm > 0 && rng.chance(impairment.corrupt_ppm);
        PacketDecision {
            forward_at: Some(forward_at),
            duplicate_at: copied.then_some(copy),
            corrupt,
        }
    }
}

/// Changes up to three bytes of a packet.
pub fn corrupt(packet: &mut [u8], rng: &mut Rng) {
    for _ in 0..rng.between(1, 3) {
        let at = rng.below(packet.len() as u64) as usize;
        if let Some(byte) = packet.get_mut(at) {
            *byte ^= rng.between(1, 255) as u8;
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every impairment has the configured rate and strength, and none occurs otherwise.
    //! Method: many packets through one edge with a seeded generator, counted.

    use super::*;

    const PACKETS: u64 = 10_000;
    const NOW: Time = Time(1_000_000_000);

    fn decisions(impairment: Impairment) -> Vec<PacketDecision> {
        let (mut line, mut rng) = (LinkQueue::default(), Rng::new(7));
        (0..PACKETS).map(|_| line.decide(&impairment, &mut rng, NOW, 1_000)).collect()
    }

    fn dropped(decisions: &[PacketDecision]) -> usize {
        decisions.iter().filter(|it| it.forward_at.is_none()).count()
    }

    #[test]
    fn an_unimpaired_edge_passes_everything_at_once() {
        let passed = PacketDecision { forward_at: Some(NOW), duplicate_at: None, corrupt: false };
        assert!(decisions(Impairment::default()).iter().all(|it| *it == passed));
    }

    #[test]
    fn a_cut_edge_passes_nothing() {
        assert_eq!(dropped(&decisions(Impairment::CUT)), 10_000);
    }

    #[test]
    fn probabilities_are_respected() {
        let impairment = Impairment {
            loss_ppm: 100_000,
            duplicate_ppm: 200_000,
            corrupt_ppm: 50_000,
            ..Impairment::default()
        };
        let decisions = decisions(impairment);
        assert!((800..1_200).contains(&dropped(&decisions)), "{}", dropped(&decisions));
        let copies = decisions.iter().filter(|it| it.duplicate_at.is_some()).count();
        assert!((1_600..2_000).contains(&copies), "{copies}");
        let corrupt = decisions.iter().filter(|it| it.corrupt).count();
        assert!((350..550).contains(&corrupt), "{corrupt}");
    }

    #[test]
    fn jitter_reorders_within_its_bounds() {
        let (delay, jitter) = (Span::from_millis(10), Span::from_millis(20));
        let decisions = decisions(Impairment { delay, jitter, ..Impairment::default() });
        let times: Vec<Time> = decisions.iter().filter_map(|it| it.forward_at).collect();
        assert!(times.iter().all(|&it| it >= NOW + delay && it <= NOW + delay + jitter));
        assert!(!times.is_sorted());
    }

    #[test]
    fn a_limited_edge_passes_its_rate_and_drops_beyond_its_queue() {
        let decisions =
            decisions(Impairment { bytes_per_s: Some(1_000_000), ..Impairment::default() });
        // One packet per millisecond; the packets that fit into the 200 ms queue are forwarded in
        // order.
        let times: Vec<Time> = decisions.iter().filter_map(|it| it.forward_at).collect();
        assert_eq!(times.len(), 201);
        assert!(times.windows(2).all(|it| it[1].since(it[0]) == Span::from_millis(1)));
    }

    #[test]
    fn corruption_changes_a_packet() {
        let mut rng = Rng::new(7);
        for _ in 0..1_000 {
            let mut packet = [0; 1_200];
            corrupt(&mut packet, &mut rng);
            let changed = packet.iter().filter(|it| **it != 0).count();
            assert!((1..=3).contains(&changed), "{changed} bytes");
        }
        corrupt(&mut [], &mut rng);
    }

    #[test]
    fn two_impairments_are_the_worse_of_each() {
        let slow = Impairment { bytes_per_s: Some(5), loss_ppm: 7, ..Impairment::default() };
        let slower = Impairment { bytes_per_s: Some(3), loss_ppm: 2, ..Impairment::CUT };
        let both = slow.and(slower);
        assert_eq!((both.bytes_per_s, both.loss_ppm, both.cut), (Some(3), 7, true));
        assert_eq!(slow.and(Impairment::default()), slow);
    }
}
