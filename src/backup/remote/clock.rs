//! The wall clock of a server, to which the expiry times of its keys refer.
//!
//! A reading advances with the monotonic clock, so a step of this machine's wall clock during a
//! long import changes no TTL.

use std::io;

use tandem_os::clock;
use tandem_protocol::time::Time;

use super::connection::RedisConnection;
use super::info::InfoReport;

/// The default is this machine's wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerClock {
    /// The server's Unix time minus the monotonic time, in nanoseconds.
    origin: Option<i128>,
}

impl ServerClock {
    pub fn read(server: &mut RedisConnection) -> io::Result<ServerClock> {
        let asked = clock::now();
        Ok(ServerClock::of(&InfoReport::read(server, "server")?, asked))
    }

    /// `report` was requested at `asked`. Of the times that the latency allows, this takes the
    /// nearest to this machine's wall clock, so synchronized clocks do not differ.
    pub fn of(report: &InfoReport, asked: Time) -> ServerClock {
        let origin = report.number("server_time_usec").map(|micros| {
            let origin_at = |time: Time| i128::from(micros) * 1_000 - i128::from(time.0);
            local_origin().clamp(origin_at(clock::now()), origin_at(asked))
        });
        ServerClock { origin }
    }

    /// How far this clock is ahead of this machine's wall clock.
    pub fn ahead_ms(self) -> i64 {
        self.origin.map_or(0, |origin| ((origin - local_origin()) / 1_000_000) as i64)
    }
}

fn local_origin() -> i128 {
    clock::wall_clock().unix_timestamp_nanos() - i128::from(clock::now().0)
}

#[cfg(test)]
mod tests {
    //! Goal: a server's offset is measured, and the latency of its report is not mistaken for one.
    //! Method: reports with chosen times, which were requested a second earlier.

    use super::*;

    #[test]
    fn the_latency_is_no_offset() {
        let ahead_ms = |offset_ms: i64| {
            let asked = Time(clock::now().0 - 1_000_000_000);
            let micros = crate::now_ms().saturating_add_signed(offset_ms) * 1_000;
            ServerClock::of(&InfoReport(format!("server_time_usec:{micros}")), asked).ahead_ms()
        };
        for (offset_ms, expected) in [(-500, 0), (600_000, 600_000), (-600_000, -599_000)] {
            assert!((ahead_ms(offset_ms) - expected).abs() < 400, "{offset_ms}");
        }
        assert_eq!(ServerClock::of(&InfoReport(String::new()), clock::now()).ahead_ms(), 0);
    }
}
