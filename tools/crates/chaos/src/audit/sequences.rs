//! Checks that the watch has one event for each pipelined `INCR` and `APPEND`, although the
//! sidecars merge them. Each such write takes the next position of its key.

use std::collections::BTreeMap;

use super::watcher::WatchRecord;
use crate::apps::sequence_position;

/// The events that do not follow the previous event of their key. `events` has no event of these
/// keys if the watch has restarted.
pub fn check(events: &[WatchRecord]) -> Vec<String> {
    let (mut last, mut failures) = (BTreeMap::new(), Vec::new());
    for event in events {
        let WatchRecord::Changed(event) = event else { continue };
        let Some(value) = &event.value else { continue };
        let Some(position) = sequence_position(&event.key, value, event.value_bytes) else {
            continue;
        };
        let previous = last.insert(&event.key, position).unwrap_or(0);
        if position != previous + 1 {
            let key = &event.key;
            failures
                .push(format!("write {position} of '{key}' was delivered after write {previous}"));
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    //! Goal: a write without an event of its own is found.
    //! Method: the events of a counter, with and without a gap.

    use super::*;
    use crate::audit::fixture::changed;

    #[test]
    fn a_merged_write_fails() {
        let events = |values: &[&str]| {
            Vec::from_iter((1..).zip(values).map(|(op, it)| changed("~app/counter-0", it, op)))
        };
        assert_eq!(check(&events(&["1", "2", "3"])), [""; 0]);
        assert_eq!(check(&events(&["1", "3"])).len(), 1);
        assert_eq!(check(&events(&["2"])).len(), 1);
    }
}
