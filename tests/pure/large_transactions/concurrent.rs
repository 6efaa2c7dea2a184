//! Goal: concurrent large transactions fit on every replica, and watches deliver each as a whole
//! (rules 79 and 24).
//! Method: a quiet cluster. The simulator's invariants check each step.

use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet};
use tandem_session::watch::{WatchScope, WatchStart};
use tandem_sim::clients::staging::StagingPlan;
use tandem_sim::clients::transactions::HostFaults;
use tandem_sim::clients::watchers::Consumer;
use tandem_sim::clients::workload::key_in;
use tandem_sim::storage::intent_space::IntentSpace;
use tandem_sim::{World, WorldSettings};

use crate::primary::{batch, put};
use crate::world::{Scripted, start_cluster};

const KEY_SETS: u16 = 6;
const TIMEOUT: Span = Span::from_millis(5_000);

/// Each server is a replica of every key set, and the primary of two.
fn cluster() -> World {
    start_cluster(WorldSettings::quiet(3, 3, KEY_SETS))
}

/// Starts a transaction of 20 parts, with 100 bytes each.
fn stage(world: &mut World, set: u16) {
    let keys = (0..20).map(|index| key_in(KeySet(set), KEY_SETS, &index.to_string()));
    let batch = batch(keys.map(|key| put(&key, vec![0; 100])));
    let plan = StagingPlan { operations: 1, reserved_since_us: None };
    let client = world.add_client(None, None);
    world.transact_staged(client, batch, plan, TIMEOUT, HostFaults::default());
}

fn watch(world: &mut World) {
    let consumer = Consumer { pause_max: Span::ZERO, resume_ppm: 0, timeout: TIMEOUT };
    world.add_watcher(WatchScope::Prefix(Key::new()), WatchStart::Now, consumer);
}

fn finish(mut world: World) {
    world.run(Span::from_millis(1_000));
    world.assert_sound();
}

/// The smallest server has space for about one of the transactions of all key sets.
#[test]
fn intents_fit_on_the_smallest_server() {
    let mut world = cluster();
    world.set_intent_space(Some(IntentSpace { bytes_min: 8_000 }));
    (0..KEY_SETS).for_each(|set| stage(&mut world, set));
    finish(world)
}

/// One watch starts before two transactions, and one between the parts of the first.
#[test]
fn a_watch_never_has_part_of_a_transaction() {
    let mut world = cluster();
    watch(&mut world);
    (0..2).for_each(|set| stage(&mut world, set));
    world.until("the first part", |world| !world.truth.state(KeySet(0)).keys.is_empty());
    watch(&mut world);
    finish(world)
}
