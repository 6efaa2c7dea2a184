//! `tandem admin scrub`: verifies and repairs all servers now, or discards irreparable keys.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_metaserver::rebuild::format_key_sets;
use tandem_os::clock;
use tandem_protocol::message::{ClusterRequest, FinishedScrub, Overview, ScrubId, ScrubRequest};
use tandem_protocol::status::ServerState;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_server::Exit;
use tandem_server::status::integrity::{damage_json, damaged_replicas, failing_sets, repairs_json};

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::status::integrity::{damage_table, repaired};
use crate::{metaserver, status};

/// The default timeout. A scrub is paced, so it can take hours.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// How long repairs may continue after the scrub, before they count as remaining damage.
const REPAIR_TIMEOUT: Span = Span::from_millis(30_000);

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Verify the data on all servers now, and repair any damage.
///
/// Each server reads its files and compares its replicas with their primaries, at the pace of a
/// periodic scrub. Exits with 7 if keys are damaged on every replica, with 6 if a repair is
/// unfinished, and with 3 if some data could not be verified. The default timeout is 24h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Instead of scrubbing, delete the keys that are damaged on every replica. First run `tandem
    /// admin backup`, which records these keys for `tandem admin restore --omitted-by`.
    #[arg(long, requires = "accept_loss")]
    discard_damaged: bool,
    /// Confirm that the damaged keys are permanently lost.
    #[arg(long, requires = "discard_damaged")]
    accept_loss: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin scrub
  tandem admin scrub --discard-damaged --accept-loss";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { default_timeout: Some(SCRUB_TIMEOUT), ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let poller = Poller { context, deadline: clock::now() + Span::from(context.timeout) };
        if self.discard_damaged { discard(&poller) } else { scrub(&poller) }
    }
}

fn scrub(poller: &Poller<'_>) -> Result<Exit, CommandError> {
    let id = ScrubId(clock::wall_clock().unix_timestamp_nanos().try_into().unwrap_or_default());
    let mut results: BTreeMap<ServerId, FinishedScrub> = BTreeMap::new();
    poller.until(&[ScrubRequest::Start(id)], |overview| {
        for (server, report) in &overview.integrity {
            results.extend(report.finished.iter().find(|it| it.id == id).map(|it| (*server, *it)));
        }
        let mut up = overview.status.servers.iter().filter(|it| it.state == ServerState::Up);
        up.all(|server| results.contains_key(&server.id))
    })?;
    let repairs_end = clock::now() + REPAIR_TIMEOUT;
    let overview = poller.until(&[], |overview| {
        let failing = failing_sets(overview);
        damaged_replicas(overview).all(|(_, replica)| failing.contains(&replica.set))
            || clock::now() >= repairs_end
    })?;
    let members = overview.status.servers.iter().filter(|it| it.primary_of + it.secondary_of > 0);
    // A server that is down is no member, but returns with the data on its disk.
    let servers = members.map(|it| it.id).chain(overview.shortages.iter().map(|it| it.server));
    let absent = BTreeSet::from_iter(servers.filter(|id| !results.contains_key(id)));
    let is_complete =
        absent.is_empty() && !results.is_empty() && results.values().all(|it| it.is_complete);

    let mut text: String = results.iter().map(|(server, it)| result_line(*server, it)).collect();
    text.extend(absent.iter().map(|server| format!("server {}: NOT SCRUBBED\n", server.0)));
    let damage = damage_table(&overview);
    text += match (damage.is_empty(), is_complete) {
        (false, _) => damage.trim_end(),
        (true, true) => "no damage remains",
        (true, false) => "the scrub is incomplete; check `tandem status` and the servers' logs",
    };
    let json = || {
        json!({
            "complete": is_complete,
            "servers": Vec::from_iter(results.iter().map(|(id, it)| result_json(*id, it))),
            "damage": damage_json(&overview),
        })
    };
    poller.context.print(json, &text)?;
    Ok(match status::damage_health(&overview) {
        Exit::Success if !is_complete => Exit::Unavailable,
        exit => exit,
    })
}

fn result_line(server: ServerId, scrub: &FinishedScrub) -> String {
    format!(
        "server {}: read {} of files, compared {} of keys and values, repaired {}{}\n",
        server.0,
        status::bytes(scrub.file_bytes),
        status::bytes(scrub.compared_bytes),
        repaired(scrub.repairs),
        if scrub.is_complete { "" } else { "; INCOMPLETE" }
    )
}

fn result_json(server: ServerId, scrub: &FinishedScrub) -> Value {
    json!({
        "server": server.0,
        "complete": scrub.is_complete,
        "file_bytes": scrub.file_bytes,
        "compared_bytes": scrub.compared_bytes,
        "repairs": repairs_json(scrub.repairs),
    })
}

/// Discards only what `status` already lists. A scrub might find more than the user has accepted.
fn discard(poller: &Poller<'_>) -> Result<Exit, CommandError> {
    let before = poller.until(&[], |_| true)?;
    let sets: Vec<KeySet> = failing_sets(&before);
    let requests = Vec::from_iter(sets.iter().copied().map(ScrubRequest::DiscardDamaged));
    poller.until(&requests, |overview| {
        // A server that is missing from the overview may still have the damage.
        let is_reported = |server| overview.integrity.iter().any(|(id, _)| *id == server);
        let mut configurations = (overview.status.sets.iter().filter(|it| sets.contains(&it.set)))
            .map(|it| it.configuration.as_ref());
        configurations.all(|it| it.is_some_and(|it| is_reported(it.primary.server)))
            && damaged_replicas(overview).all(|(_, replica)| !sets.contains(&replica.set))
    })?;
    let failing = damaged_replicas(&before).filter(|(_, replica)| replica.fails_requests());
    let ranges: u64 = failing.map(|(_, replica)| u64::from(replica.range_count)).sum();
    let text = match ranges {
        0 => "no key is damaged on every replica".to_owned(),
        _ => format!("discarded {} of {}", counted(ranges, "key range"), format_key_sets(&sets)),
    };
    let numbers = Vec::from_iter(sets.iter().map(|set| set.0));
    poller.context.succeed(|| json!({ "key_sets": numbers, "discarded_ranges": ranges }), &text)
}

/// Polls the metaserver until the command's timeout.
struct Poller<'a> {
    context: &'a CommandContext,
    deadline: Time,
}

impl Poller<'_> {
    /// Returns the first overview that `is_done` accepts. Each poll repeats `requests`, so that
    /// they also reach a server that has restarted.
    fn until(
        &self,
        requests: &[ScrubRequest],
        mut is_done: impl FnMut(&Overview) -> bool,
    ) -> Result<Overview, CommandError> {
        let mut has_answered = false;
        loop {
            match self.poll(requests) {
                Ok(overview) if is_done(&overview) => return Ok(overview),
                Ok(_) => has_answered = true,
                // The metaserver may be restarting. The servers continue meanwhile.
                Err(CommandError { exit: Exit::Unavailable | Exit::Unknown, .. })
                    if has_answered => {}
                Err(failure) => return Err(failure),
            }
            if clock::now() >= self.deadline {
                let message = "timed out; the servers continue in the background, and `tandem \
                               status` shows the result";
                return Err(CommandError::unavailable(message.to_owned()));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn poll(&self, requests: &[ScrubRequest]) -> Result<Overview, CommandError> {
        let timeout = self.context.timeout.min(REQUEST_TIMEOUT);
        for request in requests {
            metaserver::request(self.context, ClusterRequest::Scrub(*request), timeout)?;
        }
        block_on(status::fetch(self.context, timeout))
    }
}
