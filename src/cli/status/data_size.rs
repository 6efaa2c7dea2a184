//! The key count and the data size in the status.

use tandem_protocol::message::Overview;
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

#[cfg(test)]
mod tests {
    //! Goal: an unknown size is never shown as zero, and a partial sum says that it is partial.
    //! Method: an overview of two key sets whose sizes become known one by one.

    use serde_json::json;
    use tandem_protocol::space::DataSize;
    use tandem_protocol::status::SetStatus;
    use tandem_protocol::types::KeySet;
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
}
