//! A client that keeps reading and writing one key of each key set, to measure availability.
//!
//! No transaction uses these keys, so only their own key set can block them. The writes also make
//! a stalled disk noticeable.

use tandem_protocol::message::Command;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;
use tandem_session::session::SessionCallOutcome;

use crate::ClientId;
use crate::clients::workload::key_in;
use crate::oracle::OperationId;
use crate::world::World;

/// A key set counts as available for this long after a success.
const SUCCESS_VALIDITY: Span = Span::from_millis(1_000);

/// Longer than the check, so that a key has at most one write with an unknown outcome.
const TIMEOUT: Span = Span::from_millis(600_000);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Access {
    Read,
    Write,
}

pub(super) struct AvailabilityProbe {
    client: ClientId,
    series: Vec<Series>,
}

/// The operations of one kind on one key set, one at a time.
struct Series {
    set: KeySet,
    access: Access,
    in_flight: Option<OperationId>,
    succeeded: Option<Time>,
}

impl AvailabilityProbe {
    pub fn new(world: &mut World) -> AvailabilityProbe {
        let series = (0..world.settings.key_sets).map(KeySet).flat_map(|set| {
            [Access::Read, Access::Write].map(|access| Series {
                set,
                access,
                in_flight: None,
                succeeded: None,
            })
        });
        AvailabilityProbe { series: series.collect(), client: world.add_client(None, None) }
    }

    /// Collects the completed operations, and starts their successors.
    pub fn poll(&mut self, world: &mut World) {
        for series in &mut self.series {
            let outcomes = &world.clients[&self.client].running.outcomes;
            match series.in_flight.map(|operation| outcomes.get(&operation)) {
                Some(None) => continue,
                Some(Some(SessionCallOutcome::Done(_))) => series.succeeded = Some(world.now()),
                Some(Some(_)) | None => {}
            }
            let name = format!("{}/probe", series.set.0);
            let key = key_in(series.set, world.settings.key_sets, &name);
            let value = world.next_operation().to_string().into_bytes().into();
            let command = match series.access {
                Access::Read => Command::Get { key },
                Access::Write => Command::Put { key, value },
            };
            series.in_flight = Some(world.submit(self.client, command, TIMEOUT));
        }
    }

    pub fn is_served(&self, now: Time, set: KeySet, access: Access) -> bool {
        let mut series = self.series.iter().filter(|it| it.set == set && it.access == access);
        series.any(|it| it.succeeded.is_some_and(|at| now.since(at) <= SUCCESS_VALIDITY))
    }
}
