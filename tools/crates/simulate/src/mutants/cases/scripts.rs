//! Cases of scripts next to the primary (rule 68). The case plays the executor.

use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, FromExecutor, Only, Outcome, Reply,
    ScriptCall, ScriptResult, ToExecutor,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Value};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::invariants::healed;
use tandem_sim::world::executors::RunId;
use tandem_sim::{Node, World, WorldSettings};

use super::disks::verdict;
use super::ensure;
use super::metaserver::{start_cluster, until};

const TIMEOUT: Span = Span::from_millis(60_000);

/// The first attempt of a script gets no reply, and its retry changes nothing. The client cannot
/// know that the first attempt will never run, so only a log entry can rule that out.
pub fn retry_without_changes() -> Result<(), String> {
    let settings = WorldSettings::quiet(3, 2, 1);
    let mut world = start_cluster(settings)?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let client = world.add_client(None, None);
    let conditions = vec![Condition::new(Key::from_static(b"key"), Only::Always)];
    let call = ScriptCall { program: "program".into(), is_read_only: false, is_retry: false };
    let command = BatchCommand {
        batch: Batch { conditions, steps: Vec::new() },
        role: BatchRole::Script(call),
    };
    let operation = world.submit(client, Command::Batch(Box::new(command)), TIMEOUT);

    let first = next_run(&mut world)?;
    world.kill(Node::Server(first.server));
    let retry = next_run(&mut world)?;
    let finished = ScriptResult::Finished(Value::from_static(b"replies"));
    world.answer_from_executor(retry, FromExecutor::Ended(finished));

    let outcome = |world: &World| world.clients[&client].running.outcomes.get(&operation).cloned();
    until(&mut world, "a reply", |world| outcome(world).is_some())?;
    let is_logged = matches!(
        outcome(&world),
        Some(SessionCallOutcome::Done(Reply::Executed {
            outcome: Outcome::Script { is_logged: true, .. },
            ..
        }))
    );
    ensure(is_logged, "a script has ended, but nothing prevents its first attempt from running")?;
    verdict(&world)
}

/// Waits until a primary starts a script.
fn next_run(world: &mut World) -> Result<RunId, String> {
    world.executors.inbox.clear();
    until(world, "a script", |world| !world.executors.inbox.is_empty())?;
    match world.executors.inbox.pop_front() {
        Some((run, ToExecutor::Run(_))) => Ok(run),
        other => Err(format!("a primary has sent {other:?} to its executor")),
    }
}
