//! Cases of blocking commands (rule 55).

use tandem_protocol::Machine;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::message::Command;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Revision};
use tandem_session::blocking::{
    KeyObservation, POLL_TIMEOUT_MS, WaitEffect, WaitInput, WaitInterest, WaitQueues, WaiterId,
};
use tandem_sim::WorldSettings;
use tandem_sim::invariants::healed;

use super::ensure;
use super::metaserver::{start_cluster, until};

const KEY: Key = Key::from_static(b"queue");

/// A key is created after one poll has found it absent, and before the next poll arrives.
pub fn change_between_two_polls() -> Result<(), String> {
    let mut world = start_cluster(WorldSettings::quiet(2, 2, 1))?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let (client, timeout) = (world.add_client(None, None), Span::from_millis(60_000));
    let put = Command::Put { key: KEY, value: "x".into() };
    for command in [put, Command::AwaitChange { key: KEY, seen: None, timeout_ms: POLL_TIMEOUT_MS }]
    {
        let operation = world.submit(client, command, timeout);
        world.run(Span::from_millis(200));
        let is_answered = world.clients[&client].running.outcomes.contains_key(&operation);
        ensure(is_answered, "a poll waits for a change that has happened")?;
    }
    Ok(())
}

/// Two clients wait for one element, and the first one disconnects when its turn has come.
pub fn client_leaves_during_its_attempt() -> Result<(), String> {
    let (kind, revision) = (ValueKind::List, Revision::default());
    let interest = WaitInterest::Elements { kind, count: 1 };
    let join = |id| WaitInput::Join { id: WaiterId(id), keys: [KEY].into(), interest };
    let observation = Some(KeyObservation { revision, kind, len: 1 });
    let observed = WaitInput::Observed { key: KEY, observation };
    let (mut queues, mut effects) = (WaitQueues::default(), Vec::new());
    for input in [join(1), join(2), observed, WaitInput::Leave { id: WaiterId(1) }] {
        queues.handle(Time(0), input, &mut effects);
    }
    let is_woken = effects.contains(&WaitEffect::Attempt { id: WaiterId(2), key: KEY });
    ensure(is_woken, "a client sleeps beside an element")
}
