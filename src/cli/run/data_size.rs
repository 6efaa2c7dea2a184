//! The key count and the data size in `status`.

use serde_json::{Value, json};
use tandem_protocol::message::Overview;
use tandem_protocol::space::DataSize;
use tandem_protocol::types::KeySet;

use super::status::bytes;
use crate::run::report::counted;

/// The sum of the known sizes, and the number of key sets that it lacks. None if no size is known.
fn total(overview: &Overview) -> Option<(DataSize, usize)> {
    let unknown = overview.status.sets.len().saturating_sub(overview.sizes.len());
    (!overview.sizes.is_empty()).then(|| (overview.sizes.iter().map(|it| it.1).sum(), unknown))
}

pub(super) fn line(overview: &Overview) -> String {
    let Some((size, unknown)) = total(overview) else { return String::new() };
    let amount =
        format!("data: about {keys}, {}", bytes(size.bytes), keys = counted(size.keys, "key"));
    match unknown {
        0 => format!("{amount}\n"),
        _ => format!(
            "{amount}, plus {key_sets} of unknown size\n",
            key_sets = counted(unknown, "key set")
        ),
    }
}

pub(super) fn json(overview: &Overview) -> Option<Value> {
    let (DataSize { keys, bytes }, unknown) = total(overview)?;
    Some(json!({ "keys": keys, "bytes": bytes, "key_sets_unknown": unknown }))
}

pub(super) fn set_json(overview: &Overview, set: KeySet) -> Option<Value> {
    let place = overview.sizes.binary_search_by_key(&set, |it| it.0).ok()?;
    let DataSize { keys, bytes } = overview.sizes[place].1;
    Some(json!({ "keys": keys, "bytes": bytes }))
}

#[cfg(test)]
mod tests {
    //! Goal: an unknown size is never shown as zero, and a partial sum says that it is partial.
    //! Method: an overview of two key sets whose sizes become known one by one.

    use tandem_protocol::status::SetStatus;
    use tandem_protocol::view::SetState;

    use super::*;

    #[test]
    fn unknown_sizes_are_not_zero() {
        let mut overview = Overview::default();
        let (state, configuration) = (SetState::Available, None);
        let set = SetStatus { set: KeySet(0), configuration, state, redundant: true, open: true };
        overview.status.sets = vec![set.clone(), SetStatus { set: KeySet(1), ..set }];
        assert_eq!((line(&overview).as_str(), json(&overview)), ("", None));
        overview.sizes.push((KeySet(0), DataSize { keys: 3, bytes: 40 }));
        assert_eq!(line(&overview), "data: about 3 keys, 40 B, plus 1 key set of unknown size\n");
        assert_eq!(set_json(&overview, KeySet(1)), None);
        overview.sizes.push((KeySet(1), DataSize { keys: 4, bytes: 20_440 }));
        assert_eq!(line(&overview), "data: about 7 keys, 20 KiB\n");
        let expected = json!({ "keys": 7, "bytes": 20_480, "key_sets_unknown": 0 });
        assert_eq!(json(&overview), Some(expected));
    }
}
