//! The key count and the data size in the status.

use tandem_protocol::database::Database;
use tandem_protocol::message::Overview;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{Key, KeySet};
use tandem_server::status::total_size;

use super::table::bytes;
use crate::output::counted;

pub fn line(overview: &Overview) -> String {
    let Some((size, unknown)) = total_size(overview) else { return String::new() };
    let amount = format!("data: about {}, {}", counted(size.keys, "key"), bytes(size.bytes));
    match unknown {
        0 => format!("{amount}\n"),
        _ => format!("{amount}, plus {} of unknown size\n", counted(unknown, "key set")),
    }
}

/// The end of a key set's line: its size unless it is empty or unknown, and its numbered databases.
pub fn contents(overview: &Overview, set: KeySet) -> String {
    let index = overview.sizes.binary_search_by_key(&set, |(set, _)| *set).ok();
    let size = index.map(|index| overview.sizes[index].1.bytes).filter(|&size| size > 0);
    let mut parts = Vec::from_iter(size.map(bytes));
    let count = u16::try_from(overview.status.sets.len()).unwrap_or(u16::MAX);
    let any_name = Key::from_static(b"name");
    for database in &Database::ALL[1..] {
        if Partitioner::from(count).key_set(&database.key(&any_name)) == set {
            parts.push(format!("database {database}"));
        }
    }
    if parts.is_empty() { String::new() } else { format!("  ({})", parts.join(", ")) }
}

#[cfg(test)]
mod tests {
    //! Goal: an unknown size is never shown as zero, and a partial sum says that it is partial.
    //! Method: an overview of two key sets whose sizes become known one by one.

    use serde_json::json;
    use tandem_protocol::space::DataSize;
    use tandem_protocol::status::SetStatus;
    use tandem_protocol::view::SetState;
    use tandem_server::status::json::{data_size, key_set_size};

    use super::*;

    #[test]
    fn unknown_sizes_are_not_zero() {
        let mut overview = Overview::default();
        let (state, configuration) = (SetState::Available, None);
        let set = SetStatus { set: KeySet(0), configuration, state, redundant: true, open: true };
        overview.status.sets = vec![set.clone(), SetStatus { set: KeySet(1), ..set }];
        assert_eq!((line(&overview).as_str(), data_size(&overview)), ("", None));
        overview.sizes.push((KeySet(0), DataSize { keys: 3, bytes: 40 }));
        assert_eq!(line(&overview), "data: about 3 keys, 40 B, plus 1 key set of unknown size\n");
        assert_eq!(key_set_size(&overview, KeySet(1)), None);
        overview.sizes.push((KeySet(1), DataSize { keys: 4, bytes: 20_440 }));
        assert_eq!(line(&overview), "data: about 7 keys, 20 KiB\n");
        let expected = json!({ "keys": 7, "bytes": 20_480, "key_sets_unknown": 0 });
        assert_eq!(data_size(&overview), Some(expected));
    }

    #[test]
    fn a_key_set_shows_its_size_and_its_databases() {
        let mut overview = Overview::default();
        let state = SetState::Available;
        let set = |set| SetStatus { set, configuration: None, state, redundant: true, open: true };
        overview.status.sets = (0..64).map(KeySet).map(set).collect();
        assert_eq!(contents(&overview, KeySet(56)), "  (database 1)");
        overview.sizes.push((KeySet(2), DataSize { keys: 0, bytes: 0 }));
        overview.sizes.push((KeySet(56), DataSize { keys: 3, bytes: 40 }));
        assert_eq!(contents(&overview, KeySet(2)), "");
        assert_eq!(contents(&overview, KeySet(56)), "  (40 B, database 1)");
    }
}
