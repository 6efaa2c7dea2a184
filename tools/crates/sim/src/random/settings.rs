//! An operator who changes the cluster settings among faults (rule 34).

use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::world::World;
use crate::world::cluster_settings::{FILES, SettingsEdit};

/// How long a healed cluster may take to agree on its settings.
const CONVERGENCE_MAX: Span = Span::from_millis(10_000);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(super) struct SettingsEditor {
    schedule: Schedule,
    edits: u32,
}

impl SettingsEditor {
    pub fn new(seed: u64) -> SettingsEditor {
        let rng = Rng::new(seed.rotate_left(23) ^ 0x7365_7474_696e_6773);
        SettingsEditor { schedule: Schedule::new(rng, [300, 2_000, 8_000]), edits: 0 }
    }
}

impl RandomDriver<'_> {
    /// Makes a change, if one is due. The metaserver may be down.
    pub(super) fn edit_settings_if_due(&mut self) {
        let now = self.world.now();
        let Some(editor) = &mut self.editor else { return };
        let Some(rng) = editor.schedule.poll(now) else { return };
        editor.edits += 1;
        let number = editor.edits;
        let file = rng.below(FILES.into()) as u8;
        let edit = match rng.below(11) {
            0..3 => SettingsEdit::AddToFile { file, client: number },
            3..6 => SettingsEdit::RemoveFromFile { file },
            6..8 => SettingsEdit::Add { client: number },
            8..10 => SettingsEdit::Remove,
            _ => SettingsEdit::Revoke { certificate: number },
        };
        self.world.inject(Fault::Settings(edit));
    }

    pub(super) fn await_settings(&mut self) {
        self.wait(CONVERGENCE_MAX, World::settings_obstacle);
    }
}
