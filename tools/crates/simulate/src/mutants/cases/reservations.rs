//! Cases of reservations (rule 62), which only schedule requests and so break no safety invariant.

use tandem_protocol::limits::RESERVATION_TIMEOUT;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, Requirement, Reservation, ReservationUse,
    TransactionNonce,
};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::invariants::healed;

use super::ensure;
use super::metaserver::{quiet, start_cluster, until};

fn reserve(since_us: u64) -> Command {
    let reservation =
        Reservation { since_us, nonce: TransactionNonce(since_us.into()), is_first_attempt: false };
    let requires = Requirement::Reserved(reservation, ReservationUse::Extend);
    let batch =
        Batch { conditions: vec![Condition { key: "k".into(), requires }], steps: Vec::new() };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

/// An older transaction asks for the key of a younger one. If it waited, two transactions that
/// reserve the same keys in opposite orders would deadlock.
pub fn older_transaction_arrives_later() -> Result<(), String> {
    let mut world = start_cluster(quiet())?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let client = world.add_client(None, None);
    for since_us in [2, 1] {
        let read = world.submit(client, reserve(since_us), RESERVATION_TIMEOUT);
        world.run(RESERVATION_TIMEOUT.scaled(1, 4));
        let outcome = world.clients[&client].running.outcomes.get(&read);
        ensure(
            matches!(outcome, Some(SessionCallOutcome::Done(_))),
            "the oldest transaction waits",
        )?;
    }
    Ok(())
}
