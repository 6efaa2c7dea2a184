//! The reads that must not see what has expired before they arrived (rules 43 and 86).

use tandem_protocol::message::{Command, KeyFootprint, Outcome, Reply, StepResult};
use tandem_protocol::types::{Key, Revision};

/// A batch with conditions may have a reservation, for which time stands still (rule 62).
#[must_use]
pub fn is_plain_read(command: &Command) -> bool {
    match command.footprint() {
        KeyFootprint::Read(_) => true,
        KeyFootprint::Batch(batch) => !command.is_write() && batch.conditions.is_empty(),
        _ => false,
    }
}

/// The keys whose contents are in `answer`, with their revisions.
#[must_use]
pub fn returned_keys<'a>(command: &'a Command, answer: &Reply) -> Vec<(&'a Key, Revision)> {
    match (command, answer) {
        (_, Reply::Found { revision, .. } | Reply::FoundWithTtl { revision, .. }) => {
            command.key().map(|key| (key, *revision)).into_iter().collect()
        }
        (Command::Batch(command), Reply::Executed { outcome: Outcome::Results(results), .. }) => {
            let revisions = results.iter().map(|result| match result {
                StepResult::Collection(_, revision) => *revision,
                StepResult::Found(_, metadata) => metadata.revision,
                _ => None,
            });
            let steps = command.batch.steps.iter().zip(revisions);
            steps.filter_map(|(step, revision)| Some((&step.key, revision?))).collect()
        }
        _ => Vec::new(),
    }
}
