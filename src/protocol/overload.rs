//! The parameters of overload control, and the relations between them.
//!
//! docs/internals/overload.md describes the mechanism, and the benchmarks that are quoted here.
//! "Without it" is the result of disabling one heuristic. No parameter affects safety.

use super::time::Span;

/// The overload policy of all clients and servers.
pub const OVERLOAD: OverloadPolicy = OverloadPolicy {
    admission: HandshakeAdmissionPolicy {
        window: 32,
        window_time: ms(250),
        quick_max: 64,
        quick_max_in_storm: 4,
        quick_wait_max: ms(700),
        queued_wait_max: ms(14_000),
        queued_weight: 3,
    },
    dial: DialPolicy {
        quick_timeout: ms(1_000),
        queued_timeout: ms(15_000),
        handshake_timeout: ms(5_000),
        queued_initial_rtt: ms(300),
        hello_delay: ms(2),
        hello_delay_rtt: ms(100),
        new_client_bonus: ms(20_000),
        concurrent_max: 16,
        backoff_min: ms(100),
        backoff_max: ms(2_000),
        retry_time: ms(30_000),
    },
    detection: OverloadDetectionPolicy {
        storm_time: ms(8_000),
        storm_link_timeout: ms(4_000),
        storm_response_timeout: ms(1_000),
        lag_min: ms(30),
        lag_first_max: ms(125),
        lag_half_life: ms(2_000),
        link_lags: 24,
        response_lags: 8,
    },
    discovery: ViewDiscoveryPolicy {
        hedge_min: ms(25),
        hedge_max: ms(400),

        search_time: ms(5_000),
        dial_interval: ms(30_000),
        rejections_max: 5,
        stale_views: 3,
        stale_time: ms(3_000),
        demand_gap: ms(400),
    },
    batching: BatchingPolicy {
        queueing_min: ms(1),
        delay_factor: 4,
        delay_max: ms(50),
        timeout_divisor: 8,
        linger: Span::from_micros(500),
        operations_min: 8,
        operations_max: 64,
    },
    ping: PingPolicy { interval: ms(2_500), misses_max: 3 },
};

const _: () = OVERLOAD.assert_consistent();

/// The parameters of overload control, by mechanism.
#[derive(Clone, Copy, Debug)]
pub struct OverloadPolicy {
    pub admission: HandshakeAdmissionPolicy,
    pub dial: DialPolicy,
    pub detection: OverloadDetectionPolicy,
    pub discovery: ViewDiscoveryPolicy,
    pub batching: BatchingPolicy,
    pub ping: PingPolicy,
}

/// How a server queues incoming handshakes.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeAdmissionPolicy {
    /// The number of concurrent client handshakes. Without it, a storm takes 42% longer.
    pub window: usize,
    /// A handshake occupies the window for at most this long, so that dead diallers cannot block
    /// it.
    pub window_time: Span,
    /// The capacity of the queue for quick dials: about as many as a server admits in
    /// `quick_wait_max`. Without it, a storm takes 36% longer.
    pub quick_max: usize,
    /// That capacity while more than `window` queued dials wait. Most quick dials then belong to
    /// the storm, and only a rejection informs them of it. Without it, the slowest new client
    /// takes 0.7 s instead of 0.2 s.
    pub quick_max_in_storm: usize,
    /// A quick dial, or the dial of a cluster member, is rejected after waiting this long.
    pub quick_wait_max: Span,
    /// A queued dial is rejected after waiting this long.
    pub queued_wait_max: Span,
    /// Weighted round robin: this many queued dials are admitted per quick dial. With strict
    /// priority for quick dials, a storm takes 20% longer.
    pub queued_weight: usize,
}

/// How a client dials, and retries a rejected dial.
#[derive(Clone, Copy, Debug)]
pub struct DialPolicy {
    /// The timeout for the first response to a quick dial. QUIC's retransmission interval has
    /// grown to half a second by then, so a new dial finds a starting server sooner.
    pub quick_timeout: Span,
    /// The timeout for the first response to a queued dial. Without queued dials, a storm takes
    /// 21% longer, and the slowest new client takes 0.6 s instead of 0.1 s.
    pub queued_timeout: Span,
    /// A client's timeout for the rest of the handshake. A server that restarts in the middle of a
    /// handshake sends no stateless reset, so this bounds the recovery of the slowest client.
    pub handshake_timeout: Span,
    /// The initial RTT estimate of a queued dial, which avoids retransmitting packets that are
    /// only late. Without it, a storm takes 19% longer.
    pub queued_initial_rtt: Span,
    /// If the RTT estimate exceeds `hello_delay_rtt`, `Hello` follows the TLS handshake after this
    /// delay. QUIC counts the time in the admission queue as RTT, so a `Hello` that overtakes the
    /// handshake and is dropped would be retransmitted only seconds later. Without the delay, a
    /// storm takes three times as long.
    pub hello_delay: Span,
    pub hello_delay_rtt: Span,
    /// Added to the reported wait of a client that has never been served, so that it overtakes
    /// reconnecting clients. In arrival order, the slowest new client takes 1.5 s instead of 0.2 s.
    pub new_client_bonus: Span,
    /// The concurrent dials of one client to one address. This is a bound, not an optimization: a
    /// client with many connections must not be rejected by an idle server, and assume a storm.
    pub concurrent_max: usize,
    /// The range of the exponential backoff after a rejection.
    pub backoff_min: Span,
    pub backoff_max: Span,
    /// Rejected dials are retried for this long.
    pub retry_time: Span,
}

/// How a client detects overload, and how long it then waits before it suspects a failure.
#[derive(Clone, Copy, Debug)]
pub struct OverloadDetectionPolicy {
    /// A client assumes a storm for this long after a rejected dial. A queued dial extends the
    /// storm; without that, 5,000 clients take 21% to 64% longer.
    pub storm_time: Span,
    /// The timeouts for a connection and for a response during a storm. Without them, a storm
    /// takes 60% longer.
    pub storm_link_timeout: Span,
    pub storm_response_timeout: Span,
    /// A timer that fires this late indicates CPU starvation. Without lag detection, a storm on a
    /// saturated machine takes up to twice as long.
    pub lag_min: Span,
    /// A lag sample is capped at this or four times the current estimate, whichever is larger,
    /// because a single long lag may be a suspended process.
    pub lag_first_max: Span,
    /// The half-life of the lag estimate.
    pub lag_half_life: Span,
    /// The timeouts for a connection and for a response, as multiples of the lag: each takes that
    /// many scheduling steps.
    pub link_lags: u64,
    pub response_lags: u64,
}

/// How a client searches for a view. Under overload it queries only endpoints to which it has a
/// link; without that rule, a storm takes 59% longer. It also sends at most one query per response
/// timeout; without that, 5,000 clients take up to 63% longer. The last five parameters are the
/// exceptions that keep a client from depending on a useless link.
#[derive(Clone, Copy, Debug)]
pub struct ViewDiscoveryPolicy {
    /// Hedged requests: the next endpoint is queried after this delay, which doubles with each
    /// round over all endpoints. Without the doubling, a storm takes 17% longer.
    pub hedge_min: Span,
    pub hedge_max: Span,
    /// A search stops this long after the last request for a view.
    pub search_time: Span,
    /// An overloaded client may dial for a view this often.
    pub dial_interval: Span,
    /// A server that rejects a client this often during one search is full, not just busy.
    pub rejections_max: u32,
    /// If this many views bring nothing new while calls wait for `stale_time`, the responding
    /// servers may be partitioned from the cluster.
    pub stale_views: u32,
    pub stale_time: Span,
    /// Without overload, a session with a waiting call requests a view again within this time.
    pub demand_gap: Span,
}

/// How a client batches requests under congestion. Without batching, reads at 50 x 16 lose 22% of
/// their throughput.
#[derive(Clone, Copy, Debug)]
pub struct BatchingPolicy {
    /// A smaller queueing delay is no congestion. This is also the resolution of timers.
    pub queueing_min: Span,
    /// A batch waits for at most this multiple of the queueing delay, which is about the latency
    /// of the slowest response, and at most `delay_max`.
    pub delay_factor: u64,
    pub delay_max: Span,
    /// An operation waits for at most its timeout divided by this.
    pub timeout_divisor: u64,
    /// After the last response, a batch waits this long for the operations that the response
    /// triggers. Without it, a client sends 40% more packets.
    pub linger: Span,
    /// Fewer operations than this, in flight and waiting, would save few packets.
    pub operations_min: usize,
    /// A batch of this size fills its packets, and is released immediately.
    pub operations_max: usize,
}

/// How a client checks a link on which it awaits a response. Without pings, connections do not
/// survive a 17 s partition, and every client has to dial again.
#[derive(Clone, Copy, Debug)]
pub struct PingPolicy {
    pub interval: Span,
    /// The link is unresponsive after this many intervals without a packet.
    pub misses_max: u32,
}

impl OverloadPolicy {
    /// Panics if the parameters contradict each other. For `OVERLOAD` that is a compile error.
    const fn assert_consistent(&self) {
        let OverloadPolicy { admission, dial, detection, discovery, batching, ping } = self;
        assert!(
            admission.quick_wait_max.0 < dial.quick_timeout.0
                && admission.queued_wait_max.0 < dial.queued_timeout.0,
            "a server must reject a dial before its client gives up, or the handshake is wasted"
        );
        assert!(
            admission.window_time.0 < admission.quick_wait_max.0,
            "dead diallers must leave the window before the dials behind them expire"
        );
        assert!(
            admission.quick_max_in_storm <= admission.quick_max
                && dial.concurrent_max <= admission.quick_max,
            "one client alone must not overflow the queue for quick dials"
        );
        assert!(
            dial.new_client_bonus.0 > admission.queued_wait_max.0,
            "a new client must overtake every client on its first queued dial"
        );
        assert!(
            dial.backoff_min.0 <= dial.backoff_max.0 && dial.backoff_max.0 < detection.storm_time.0,
            "the retry of a rejected dial must be a queued dial"
        );
        assert!(
            dial.retry_time.0 > dial.quick_timeout.0 + dial.queued_timeout.0,
            "a dial that expires in the queue must be retried"
        );
        assert!(
            dial.hello_delay_rtt.0 < dial.queued_initial_rtt.0
                && 3 * dial.queued_initial_rtt.0 < dial.handshake_timeout.0,
            "a handshake must outlast the retransmission of a lost packet"
        );
        assert!(
            detection.storm_response_timeout.0 <= detection.storm_link_timeout.0
                && detection.response_lags <= detection.link_lags,
            "a connection takes longer than a response"
        );
        assert!(
            detection.lag_min.0 <= detection.lag_first_max.0
                && detection.lag_first_max.0 * detection.response_lags
                    <= detection.storm_response_timeout.0,
            "one late timer must count, but not for more than a storm"
        );
        assert!(
            discovery.hedge_min.0 <= discovery.hedge_max.0
                && detection.storm_link_timeout.0 < discovery.search_time.0,
            "a search must last until the waiting sessions request a view again"
        );
        assert!(
            discovery.stale_time.0
                >= discovery.stale_views as u64 * detection.storm_response_timeout.0,
            "views must not count as stale before a storm's responses are overdue"
        );
        assert!(
            batching.linger.0 < batching.queueing_min.0
                && batching.delay_max.0 < detection.storm_response_timeout.0
                && batching.operations_min < batching.operations_max,
            "batching must add less delay than the congestion that it relieves"
        );
        assert!(
            ping.interval.0 * ping.misses_max as u64 > detection.storm_link_timeout.0,
            "a link that is only slow must not count as unresponsive"
        );
    }
}

const fn ms(millis: u64) -> Span {
    Span::from_millis(millis)
}

#[cfg(test)]
mod tests {
    //! Goal: an inconsistent policy is rejected.
    //! Method: a queue whose wait exceeds the dial timeout.

    use super::*;

    #[test]
    #[should_panic(expected = "before its client gives up")]
    fn a_queue_must_not_outlast_the_dial_timeout() {
        let mut policy = OVERLOAD;
        policy.admission.queued_wait_max = policy.dial.queued_timeout;
        policy.assert_consistent();
    }
}
