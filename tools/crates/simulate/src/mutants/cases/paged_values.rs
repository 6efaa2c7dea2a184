//! Cases of paged values (rule 63), for steps that few random worlds take.

use tandem_protocol::limits::INLINE_BYTES_MIN;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Only, Outcome, Reply, Step, StepResult, Update,
};
use tandem_protocol::time::Span;
use tandem_session::session::SessionCallOutcome;
use tandem_sim::invariants::healed;

use super::ensure;
use super::metaserver::{quiet, start_cluster, until};

const TIMEOUT: Span = Span::from_millis(1_000);

/// The second of two appends makes a string too long for its row.
pub fn string_outgrows_its_row() -> Result<(), String> {
    let mut settings = quiet();
    settings.limits.value_bytes_max = INLINE_BYTES_MIN;
    settings.limits.paged_bytes_max = 4 * INLINE_BYTES_MIN;
    let mut world = start_cluster(settings)?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let client = world.add_client(None, None);
    let update = Update { only: Only::Always, action: Action::Append };
    let append = Step::update("k".into(), update, vec![b'x'; INLINE_BYTES_MIN as usize].into());
    let steps = vec![append.clone(), append, Step::stat("k".into())];
    let batch = Batch { conditions: Vec::new(), steps };
    let command = Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }));
    let operation = world.submit(client, command, TIMEOUT);
    world.run(TIMEOUT);
    let length = match world.clients[&client].running.outcomes.get(&operation) {
        Some(SessionCallOutcome::Done(Reply::Executed {
            outcome: Outcome::Results(all), ..
        })) if let Some(StepResult::Stat(metadata)) = all.last() => Some(metadata.length),
        _ => None,
    };
    ensure(length == Some(2 * INLINE_BYTES_MIN), "the string lacks a part")
}
