//! Goal: a planned handover pauses a key set for one sync of the metaserver's disk and a few
//! messages, and not for the syncs of other key sets.
//! Method: a quiet world whose metaserver's disk takes 20 ms, so that a second sync would show.
//! A client writes sequentially to one key set while its primary stops gracefully.
//! The world's virtual clock measures each write.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId, Value};
use tandem_sim::clients::workload::key_in;
use tandem_sim::{ClientId, World, WorldSettings};

use crate::world::{Scripted, start_healthy};

const SETS: u16 = 24;

/// The longest pause that a handover may cause for a write to its key set.
const PAUSE_MAX: Span = Span::from_millis(25);

/// Writes to `set` once, and returns how long it took.
fn write(world: &mut World, client: ClientId, set: KeySet) -> Span {
    let key = key_in(set, SETS, "written");
    let started = world.now();
    let put = Command::Put { key, value: Value::from_static(b"value") };
    world.call(client, put);
    world.now().since(started)
}

fn primary_of(world: &World, set: KeySet) -> Option<ServerId> {
    Some(world.meta.disk.set(set)?.configuration.as_ref()?.primary.server)
}

#[test]
fn a_planned_handover_waits_for_one_sync() {
    let disk = Span::from_millis(20);
    let settings =
        WorldSettings { disk_min: disk, disk_max: disk, ..WorldSettings::quiet(3, 2, SETS) };
    let mut longest = Span::ZERO;
    // Each run observes another key set, because a write only meets the pause of its own.
    for round in 0..4 {
        let mut world = start_healthy(settings.clone());
        let client = world.add_client(None, None);
        let led = (0..SETS).map(KeySet).filter(|&it| primary_of(&world, it) == Some(ServerId(1)));
        let set = led.clone().nth(round * led.count() / 4).expect("server 1 is a primary");
        write(&mut world, client, set);
        world.ask_to_stop(ServerId(1));
        while primary_of(&world, set) == Some(ServerId(1)) {
            longest = longest.max(write(&mut world, client, set));
        }
        for _ in 0..100 {
            longest = longest.max(write(&mut world, client, set));
        }
        assert!(world.violation.is_none());
    }
    assert!(longest > Span::ZERO && longest <= PAUSE_MAX, "a write took {longest:?}");
}
