//! Leases with attached keys in several key sets. The checks compare no clocks.

use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_client::{Client, Error, Lease, Session};
use tandem_sim::rng::Rng;

use super::Recorder;
use crate::apps::transactions::LEASE_TTL;
use crate::apps::transactions::journal::{LeaseEnd, Record};
use crate::apps::transactions::operation::lease_prefix;

const KEYS: usize = 4;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Uses one lease; returns whether every request succeeded.
///
/// # Errors
/// A key vanished while its lease was held, or outlived `revoke`.
pub async fn round(client: &Client, recorder: &Recorder, rng: &mut Rng) -> Result<bool> {
    let session = client.session().with_timeout(TIMEOUT);
    let name = format!("{}{}", lease_prefix(), recorder.new_id());
    let Ok(Some(lease)) = session.grant_lease(name.clone(), LEASE_TTL.into()).await else {
        return Ok(false);
    };
    let (end, has_succeeded) = match exercise(&session, lease, &name, rng).await {
        Ok(end) => (end, true),
        Err(error) if error.is::<Error>() => (LeaseEnd::Abandoned, false),
        Err(violation) => return Err(violation),
    };
    recorder.journal.write(&Record::Lease(end))?;
    Ok(has_succeeded)
}

async fn exercise(
    session: &Session,
    mut lease: Lease,
    name: &str,
    rng: &mut Rng,
) -> Result<LeaseEnd> {
    let keys: [String; KEYS] = std::array::from_fn(|index| format!("{name}/{index}"));
    let count_present = async || -> Result<usize> {
        Ok(session.get_many(keys.clone()).await?.iter().flatten().count())
    };
    if !lease.put_all(keys.clone().map(|key| (key, "attached"))).await? {
        return Ok(LeaseEnd::Expired);
    }
    // Some pauses end close to the deadline, so that the renewal races with the expiry.
    let pause = LEASE_TTL.scaled(if rng.below(4) == 0 { rng.between(80, 110) } else { 5 }, 100);
    std::thread::sleep(pause.into());
    let present = count_present().await?;
    if !lease.keep_alive().await? {
        return Ok(LeaseEnd::Expired);
    }
    ensure!(present == KEYS, "lease '{name}' was renewed after only {present} keys were left");
    if rng.below(4) == 0 {
        return Ok(LeaseEnd::Abandoned);
    }
    lease.revoke().await?;
    let present = count_present().await?;
    ensure!(present == 0, "lease '{name}' had {present} keys after it was revoked");
    Ok(LeaseEnd::Revoked)
}
